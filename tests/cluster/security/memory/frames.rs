//! Attacks below gRPC, with frames and headers that take far more memory than bytes. No library sends these.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;

use super::Victim;
use crate::support::{Lab, Mode, TIMEOUT};

// The types of frames (RFC 9113, §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// A request for the list of services, with its prefix.
const LIST_SERVICES: [u8; 8] = [0, 0, 0, 0, 3, 0x3a, 1, b'*'];

/// A connection that takes no responses, so the services stop reading its requests.
struct RawConnection {
    socket: TcpStream,
    next_stream: u32,
}

impl RawConnection {
    fn open(address: &str) -> io::Result<Self> {
        let mut connection = Self { socket: TcpStream::connect(address)?, next_stream: 1 };
        connection.socket.set_nodelay(true)?;
        connection.socket.set_read_timeout(Some(TIMEOUT))?;
        connection.socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        let no_window = [0, 4, 0, 0, 0, 0];
        connection.send(SETTINGS, 0, 0, &no_window)?;
        connection.wait_for(SETTINGS)?;
        connection.send(SETTINGS, 1, 0, &[])?;
        // A connection is read slowly until it has taken an answer.
        let stream = connection.call("/etcdserverpb.Auth/AuthStatus", &[])?;
        connection.send(DATA, END_STREAM, stream, &[0; 5])?;
        connection.send(WINDOW_UPDATE, 0, stream, &1000u32.to_be_bytes())?;
        connection.wait_for(DATA)?;
        connection.wait_until_read()?;
        Ok(connection)
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        let length = (payload.len() as u32).to_be_bytes();
        self.socket.write_all(&[&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat())
    }

    /// Begins a call with further encoded headers, and returns its stream.
    fn call(&mut self, path: &str, further_headers: &[u8]) -> io::Result<u32> {
        // `POST`, `http`, the path and the content type (RFC 7541, §6).
        let block = [
            &[0x83, 0x86, 0x04, path.len() as u8],
            path.as_bytes(),
            b"\x0f\x10\x10application/grpc",
            further_headers,
        ];
        let stream = self.next_stream;
        self.next_stream += 2;
        self.send(HEADERS, END_HEADERS, stream, &block.concat())?;
        Ok(stream)
    }

    fn wait_for(&mut self, kind: u8) -> io::Result<()> {
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head)?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            self.socket.read_exact(&mut vec![0; length as usize])?;
            if head[3] == kind {
                return Ok(());
            }
        }
    }

    /// Waits until the server has read all earlier frames.
    fn wait_until_read(&mut self) -> io::Result<()> {
        self.send(PING, 0, 0, &[0; 8])?;
        self.wait_for(PING)
    }

    /// Sends small frames that no service reads, each beside a large frame that the server discards.
    fn scatter_frames(&mut self) -> io::Result<()> {
        let refused = self.call("/unknown/method", &[])?;
        for _ in 0..3 {
            let stream = self.call(REFLECTION, &[])?;
            self.send(DATA, 0, stream, &LIST_SERVICES.repeat(1000))?;
            for number in 0..900 {
                self.send(DATA, 0, stream, &LIST_SERVICES.repeat(32))?;
                self.send(DATA, 0, refused, &[0; 16_000])?;
                if number % 8 == 0 {
                    self.wait_until_read()?;
                }
            }
        }
        Ok(())
    }

    /// Begins calls with hundreds of empty headers, each of which takes one byte on the wire.
    fn repeat_headers(&mut self) -> io::Result<()> {
        let headers = [&b"\x40\x01a\x00"[..], &[0xbe; 450]].concat();
        for _ in 0..80 {
            for _ in 0..100 {
                self.call("/etcdserverpb.Lease/LeaseGrant", &headers)?;
            }
            self.wait_until_read()?;
        }
        Ok(())
    }
}

/// Lets an anonymous caller attack a node that has the least memory for calls.
fn withstands(connections: usize, attack: fn(&mut RawConnection) -> io::Result<()>) {
    let lab = Lab::new(1, Mode::Processes);
    let members = std::fs::read_to_string(lab.config()).unwrap();
    std::fs::write(lab.config(), format!("call_memory_bytes = 134217728\n{members}")).unwrap();
    lab.start().ok();
    lab.put("k", "before");
    let victim = Victim::new("node 1", lab.pids()[0]);
    let mut open = Vec::new();
    for _ in 0..connections {
        let mut connection = RawConnection::open(&lab.address(1)).unwrap();
        // The node may close the connection.
        let _ = attack(&mut connection);
        open.push(connection);
    }
    assert!(victim.check("the attack"));
    lab.put("k", "after");
}

#[test]
fn unread_frames_keep_no_buffers_alive() {
    withstands(16, RawConnection::scatter_frames);
}

#[test]
fn empty_headers_count_as_memory() {
    withstands(1, RawConnection::repeat_headers);
}
