//! What Jepsen's events on registers mean in terms of the store.

use bytes::Bytes;
use clojure_reader::edn::Edn;
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, KeyValue, Op, PutRequest,
    PutResponse, RangeRequest, RangeResponse, Response, TxnOp, TxnRequest, TxnResponse,
};

use crate::CallOutcome;

/// The key of the only register of a history that names none.
const REGISTER: &str = "register";

/// The functions that can be checked, without their colons.
pub(super) const FUNCTIONS: [&str; 3] = ["read", "write", "cas"];

/// An invocation or a completion by a client.
pub(super) struct JepsenEvent<'a> {
    pub(super) line: usize,
    pub(super) process: u64,
    /// Jepsen's `:type`, without its colon.
    pub(super) kind: &'a str,
    /// Jepsen's `:f`, without its colon.
    pub(super) function: &'a str,
    /// The field `:key`.
    pub(super) key: Option<&'a Edn<'a>>,
    pub(super) value: Option<&'a Edn<'a>>,
    /// Whether a `:fail` of a `:cas` in this event would mean that the register held another value. In general, `:fail`
    /// means only that the operation did not happen. The text logs of Jepsen's test of etcd are the exception, unless the
    /// line shows an error.
    pub(super) can_report_mismatch: bool,
    /// Nanoseconds since the start, if the file has times.
    pub(super) time: Option<u64>,
}

/// The content of a register, as its text in EDN; `None` for `nil`.
type Content = Option<Bytes>;

/// An operation as one event states it.
pub(super) struct RegisterCall {
    /// The register, if the event names one.
    pub(super) key: Option<Bytes>,
    function: Function,
}

#[derive(PartialEq, Eq)]
enum Function {
    Read(Content),
    Write(Content),
    Cas { old: Content, new: Content },
}

fn pair<'a, 'e>(value: &'a Edn<'e>) -> Option<(&'a Edn<'e>, &'a Edn<'e>)> {
    let (Edn::Vector(items) | Edn::List(items)) = value else { return None };
    if let [first, second] = &items[..] { Some((first, second)) } else { None }
}

fn content(value: &Edn<'_>) -> Result<Content, String> {
    match value {
        Edn::Nil => Ok(None),
        Edn::Int(_) | Edn::Str(_) | Edn::Key(_) | Edn::Bool(_) => Ok(Some(value.to_string().into())),
        _ => Err("a register holds an integer, a string, a keyword, a boolean or nil".to_owned()),
    }
}

fn key_of(key: &Edn<'_>) -> Result<Bytes, String> {
    match content(key) {
        Ok(Some(key)) => Ok(key),
        _ => Err("the key of a register is an integer, a string, a keyword or a boolean".to_owned()),
    }
}

impl RegisterCall {
    /// Reads the operation in an event. The event names its register in `:key`, or has a value `[key value]`.
    pub(super) fn of(event: &JepsenEvent<'_>) -> Result<Self, String> {
        if !FUNCTIONS.contains(&event.function) {
            let function = event.function.escape_debug();
            return Err(format!("only :read, :write and :cas can be checked, not :{function}"));
        }
        let mut key = event.key.map(key_of).transpose()?;
        let mut value = match event.value {
            Some(value) => value,
            None if (event.kind, event.function) == ("invoke", "read") => {
                return Ok(Self { key, function: Function::Read(None) });
            }
            None => return Err("the event has no value".to_owned()),
        };
        if let Some((first, own)) = pair(value)
            && (event.function != "cas" || pair(own).is_some())
        {
            let named = key_of(first)?;
            if *key.get_or_insert_with(|| named.clone()) != named {
                return Err("`:key` and `:value` name different registers".to_owned());
            }
            value = own;
        }
        let function = match event.function {
            "read" => Function::Read(content(value)?),
            "write" => Function::Write(content(value)?),
            _ => {
                let (old, new) = pair(value).ok_or("the value of :cas must be [old new]")?;
                Function::Cas { old: content(old)?, new: content(new)? }
            }
        };
        Ok(Self { key, function })
    }

    fn register(&self) -> Bytes {
        self.key.clone().unwrap_or_else(|| REGISTER.into())
    }

    /// The request that does the same in the store.
    pub(super) fn request(&self) -> Op {
        let key = self.register();
        let put =
            |value: &Bytes| PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        match &self.function {
            Function::Read(_) => Op::Range(RangeRequest { key, ..RangeRequest::default() }),
            Function::Write(Some(value)) => Op::Put(put(value)),
            Function::Write(None) => Op::DeleteRange(delete),
            Function::Cas { old, new } => {
                let write = match new {
                    Some(value) => TxnOp::Put(put(value)),
                    None => TxnOp::DeleteRange(delete),
                };
                let target = old.clone().map_or(CompareTarget::Version(0), CompareTarget::Value);
                let compare = Compare { result: CompareResult::Equal, target, key, range_end: Bytes::new() };
                Op::Txn(TxnRequest { compare: vec![compare], success: vec![write], failure: Vec::new() })
            }
        }
    }

    /// The outcome of this invocation, according to the event that completes it. As in Porcupine, a compare-and-set that
    /// fails without an error has found another value.
    pub(super) fn outcome(&self, event: &JepsenEvent<'_>) -> Result<CallOutcome, String> {
        let invoked = match self.function {
            Function::Read(_) => "read",
            Function::Write(_) => "write",
            Function::Cas { .. } => "cas",
        };
        if event.function != invoked {
            return Err("the process has invoked another function".to_owned());
        }
        let other_register = || Err("the process has invoked its operation on another register".to_owned());
        if event.key.is_some() && event.key.map(key_of).transpose()? != self.key {
            return other_register();
        }
        let succeeded = match event.kind {
            "ok" => true,
            "fail" if invoked == "cas" && event.can_report_mismatch => false,
            "fail" => return Ok(CallOutcome::Refused("Jepsen's :fail".to_owned())),
            "info" => return Ok(CallOutcome::Unknown("Jepsen's :info".to_owned())),
            _ => return Err("`:type` must be :invoke, :ok, :fail or :info".to_owned()),
        };
        // The completion of a write need not repeat its arguments.
        if invoked == "read" || !matches!(event.value, None | Some(Edn::Nil)) {
            let completed = Self::of(event)?;
            if completed.key != self.key {
                return other_register();
            }
            if let Function::Read(found) = completed.function {
                let kv = found.map(|value| KeyValue { key: self.register(), value, ..KeyValue::default() });
                let kvs = Vec::from_iter(kv);
                let response = RangeResponse { count: kvs.len() as i64, kvs, ..RangeResponse::default() };
                return Ok(CallOutcome::Ok(Response::Range(response)));
            }
            if completed.function != self.function {
                return Err("the process has invoked its operation with another value".to_owned());
            }
        }
        Ok(CallOutcome::Ok(match self.function {
            Function::Write(Some(_)) => Response::Put(PutResponse::default()),
            Function::Write(None) => Response::DeleteRange(DeleteRangeResponse::default()),
            _ => Response::Txn(TxnResponse { succeeded, ..TxnResponse::default() }),
        }))
    }
}
