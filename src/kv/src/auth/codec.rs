//! The encoding of everything about users, roles and permissions.

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Decode, DecodeError, Encode, Index, Reader, put_bytes, put_list};

use super::request::{
    Access, Action, AuthOp, AuthResult, AuthStatus, Challenge, Password, Permission, Validity,
};
use crate::codec::{invalid, put_tagged, put_text, tagged, text};
use crate::types::interval::KeyRange;

tagged!(Access, "an access", 0 => Read, 1 => Write, 2 => ReadWrite);

fn put_keys(buf: &mut BytesMut, keys: &KeyRange) {
    put_bytes(buf, &keys.key);
    put_bytes(buf, &keys.range_end);
}

fn keys(reader: &mut Reader) -> Result<KeyRange, DecodeError> {
    Ok(KeyRange { key: reader.bytes()?, range_end: reader.bytes()? })
}

impl Encode for Permission {
    fn encode(&self, buf: &mut BytesMut) {
        put_keys(buf, &self.keys);
        self.access.encode(buf);
    }
}

impl Decode for Permission {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { keys: keys(reader)?, access: Access::decode(reader)? })
    }
}

impl Encode for Password {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_slice(&self.salt);
        buf.put_slice(&self.key);
    }
}

impl Decode for Password {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { salt: reader.array()?, key: reader.array()? })
    }
}

impl Encode for Action {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::LogIn => buf.put_u8(0),
            Self::Watch(ranges) => {
                buf.put_u8(1);
                buf.put_u32_le(ranges.len() as u32);
                for keys in ranges {
                    put_keys(buf, keys);
                }
            }
            Self::Inspect => buf.put_u8(2),
            Self::Hash => buf.put_u8(3),
            Self::Administer => buf.put_u8(4),
            Self::SetPassword => buf.put_u8(5),
            Self::Snapshot => buf.put_u8(6),
        }
    }
}

impl Decode for Action {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::LogIn,
            1 => Self::Watch((0..reader.u32()?).map(|_| keys(reader)).collect::<Result<_, _>>()?),
            2 => Self::Inspect,
            3 => Self::Hash,
            4 => Self::Administer,
            5 => Self::SetPassword,
            6 => Self::Snapshot,
            other => return Err(invalid("the kind of an action", other)),
        })
    }
}

impl Encode for AuthOp {
    fn encode(&self, buf: &mut BytesMut) {
        let mut texts = |tag: u8, texts: &[&str]| {
            buf.put_u8(tag);
            for text in texts {
                put_text(buf, text);
            }
        };
        match self {
            Self::Enable => texts(0, &[]),
            Self::Disable => texts(1, &[]),
            Self::Status => texts(2, &[]),
            Self::AddUser { name, password: None } => texts(3, &[name]),
            Self::AddUser { name, password: Some(password) } => {
                texts(4, &[name]);
                password.encode(buf);
            }
            Self::DeleteUser(name) => texts(5, &[name]),
            Self::SetPassword { name, password } => {
                texts(6, &[name]);
                password.encode(buf);
            }
            Self::ShowUser(name) => texts(7, &[name]),
            Self::ListUsers => texts(8, &[]),
            Self::GrantRole { user, role } => texts(9, &[user, role]),
            Self::RevokeRole { user, role } => texts(10, &[user, role]),
            Self::AddRole(name) => texts(11, &[name]),
            Self::DeleteRole(name) => texts(12, &[name]),
            Self::ShowRole(name) => texts(13, &[name]),
            Self::ListRoles => texts(14, &[]),
            Self::GrantPermission { role, permission } => {
                texts(15, &[role]);
                permission.encode(buf);
            }
            Self::RevokePermission { role, keys } => {
                texts(16, &[role]);
                put_keys(buf, keys);
            }
            Self::Challenge(name) => texts(17, &[name]),
            Self::Check(action) => put_tagged(buf, 18, action),
        }
    }
}

impl Decode for AuthOp {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Enable,
            1 => Self::Disable,
            2 => Self::Status,
            3 => Self::AddUser { name: text(reader)?, password: None },
            4 => Self::AddUser { name: text(reader)?, password: Some(Password::decode(reader)?) },
            5 => Self::DeleteUser(text(reader)?),
            6 => Self::SetPassword { name: text(reader)?, password: Password::decode(reader)? },
            7 => Self::ShowUser(text(reader)?),
            8 => Self::ListUsers,
            9 => Self::GrantRole { user: text(reader)?, role: text(reader)? },
            10 => Self::RevokeRole { user: text(reader)?, role: text(reader)? },
            11 => Self::AddRole(text(reader)?),
            12 => Self::DeleteRole(text(reader)?),
            13 => Self::ShowRole(text(reader)?),
            14 => Self::ListRoles,
            15 => Self::GrantPermission { role: text(reader)?, permission: Permission::decode(reader)? },
            16 => Self::RevokePermission { role: text(reader)?, keys: keys(reader)? },
            17 => Self::Challenge(text(reader)?),
            18 => Self::Check(Action::decode(reader)?),
            other => return Err(invalid("the kind of an operation on users", other)),
        })
    }
}

impl Encode for AuthResult {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Done => buf.put_u8(0),
            Self::Status(AuthStatus { enabled, revision, applied }) => {
                buf.put_u8(1);
                buf.put_u8((*enabled).into());
                buf.put_u64_le(*revision);
                applied.encode(buf);
            }
            Self::Names(names) => {
                buf.put_u8(2);
                buf.put_u32_le(names.len() as u32);
                for name in names {
                    put_text(buf, name);
                }
            }
            Self::Permissions(permissions) => {
                buf.put_u8(3);
                put_list(buf, permissions);
            }
            Self::Challenge(Challenge { salt, validity }) => {
                buf.put_u8(4);
                buf.put_slice(salt);
                validity.encode(buf);
            }
        }
    }
}

impl Decode for AuthResult {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Done,
            1 => Self::Status(AuthStatus {
                enabled: reader.bool()?,
                revision: reader.u64()?,
                applied: Index::decode(reader)?,
            }),
            2 => Self::Names((0..reader.u32()?).map(|_| text(reader)).collect::<Result<_, _>>()?),
            3 => Self::Permissions(reader.list()?),
            4 => Self::Challenge(Challenge { salt: reader.array()?, validity: Validity::decode(reader)? }),
            other => return Err(invalid("the kind of an answer about users", other)),
        })
    }
}
