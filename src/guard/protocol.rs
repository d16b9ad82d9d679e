//! The wire protocol between the guard and its client.
//!
//! Each request, reply or event is one packet on a `SOCK_SEQPACKET` Unix socket, so there are no
//! partial frames. Numbers are little-endian:
//!
//! ```text
//! 'Q' | version | kind | 0 | request id (4 bytes) | payload
//! ```
//!
//! A guard keeps running across upgrades of `hanode`, so kinds and payloads are only ever added,
//! never changed. Readers of replies and events ignore bytes after the payload they know.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use quorate_types::{BootTime, GuardId};

use crate::refusal::{GuardRefusal, StartStage};
use crate::spec::{Credentials, StartSpec};
use crate::status::{FencingKind, GuardStatus, ProcessExit, TreeState};

/// Maximum packet size in either direction, in bytes. Only a start request is large.
pub const PACKET_BYTES_MAX: usize = 64 * 1024;
const MAGIC: u8 = b'Q';
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 8;
/// Request ID used for events, which are not replies to a request.
pub const EVENT_ID: u32 = 0;

/// A request from the agent to the guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Start the PostgreSQL process tree.
    Start(Box<StartSpec>),
    /// Extend the fencing deadline, at which the kernel kills the guard and PostgreSQL.
    Arm(BootTime),
    /// Send a signal to the postmaster.
    Signal(i32),
    /// Kill the whole PostgreSQL process tree.
    Kill,
    /// Request for the status of the guard and of the PostgreSQL processes under it.
    Status,
    /// Request the file descriptor used to prove that all PostgreSQL processes have exited.
    PidFd,
    /// Make the guard exit. All its PostgreSQL processes must have exited first.
    Exit,
}

/// A reply or event from the guard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Reply that a `Signal`, `Kill` or `Exit` request has succeeded.
    Done,
    /// The guard's status, in reply to a `Start` or `Status` request.
    Status(Box<GuardStatus>),
    /// Reply to an `Arm` request, with the fencing deadline now in force.
    Armed(BootTime),
    /// Reply whose packet carries the file descriptor for proving that the process tree has exited.
    /// The fencing kind determines how to use it.
    PidFd(FencingKind),
    /// The guard refused the request, for the given reason.
    Refused(GuardRefusal),
    /// Unsolicited notification that the state of the PostgreSQL process tree has changed.
    Event(TreeState),
}

/// Error for a packet that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodeError {
    /// The packet's header is truncated or belongs to another protocol.
    Header,
    /// The packet has an unknown message kind or protocol version. Holds the request ID.
    Unsupported(u32),
    /// The packet's payload is invalid. Holds the request ID.
    Payload(u32),
}

struct InvalidPayload;

/// Payload decoder. Every step can fail, and none can panic.
struct PayloadReader<'a>(&'a [u8]);

impl<'a> PayloadReader<'a> {
    fn bytes(&mut self, n: usize) -> Result<&'a [u8], InvalidPayload> {
        let (head, tail) = self.0.split_at_checked(n).ok_or(InvalidPayload)?;
        self.0 = tail;
        Ok(head)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidPayload> {
        self.bytes(N)?.try_into().map_err(|_| InvalidPayload)
    }

    fn u8(&mut self) -> Result<u8, InvalidPayload> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    fn u32(&mut self) -> Result<u32, InvalidPayload> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn i32(&mut self) -> Result<i32, InvalidPayload> {
        Ok(i32::from_le_bytes(self.array()?))
    }

    fn time(&mut self) -> Result<BootTime, InvalidPayload> {
        Ok(BootTime::from_nanos(u64::from_le_bytes(self.array()?)))
    }

    fn flag(&mut self) -> Result<bool, InvalidPayload> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(InvalidPayload),
        }
    }

    fn optional<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, InvalidPayload>,
    ) -> Result<Option<T>, InvalidPayload> {
        if self.flag()? { read(self).map(Some) } else { Ok(None) }
    }

    /// Decodes a list from a packet's payload. The packet size bounds the list's length, because
    /// each element takes at least one byte.
    fn list<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<T, InvalidPayload>,
    ) -> Result<Vec<T>, InvalidPayload> {
        let n = self.u32()?;
        let mut list = Vec::new();
        for _ in 0..n {
            list.push(read(self)?);
        }
        Ok(list)
    }

    /// Reads bytes for a C string, and rejects an embedded NUL.
    fn text_bytes(&mut self) -> Result<&'a [u8], InvalidPayload> {
        let n = usize::try_from(self.u32()?).map_err(|_| InvalidPayload)?;
        let bytes = self.bytes(n)?;
        if bytes.contains(&0) { Err(InvalidPayload) } else { Ok(bytes) }
    }

    fn text(&mut self) -> Result<String, InvalidPayload> {
        String::from_utf8(self.text_bytes()?.to_vec()).map_err(|_| InvalidPayload)
    }

    fn path(&mut self) -> Result<PathBuf, InvalidPayload> {
        Ok(PathBuf::from(OsString::from_vec(self.text_bytes()?.to_vec())))
    }

    /// Skips bytes that every release sends as zero.
    fn reserved(&mut self, bytes: usize) -> Result<(), InvalidPayload> {
        (0..bytes).try_for_each(|_| if self.u8()? == 0 { Ok(()) } else { Err(InvalidPayload) })
    }

    fn kind(&mut self) -> Result<FencingKind, InvalidPayload> {
        match self.u8()? {
            1 => Ok(FencingKind::PidNamespace),
            // 2 is reserved.
            3 => Ok(FencingKind::BestEffort),
            _ => Err(InvalidPayload),
        }
    }

    fn exit(&mut self) -> Result<ProcessExit, InvalidPayload> {
        match self.u8()? {
            0 => Ok(ProcessExit::Code(self.i32()?)),
            1 => Ok(ProcessExit::Signal(self.i32()?)),
            _ => Err(InvalidPayload),
        }
    }

    fn tree(&mut self) -> Result<TreeState, InvalidPayload> {
        match self.u8()? {
            0 => Ok(TreeState::Idle),
            1 => Ok(TreeState::Starting),
            2 => Ok(TreeState::Running),
            3 => Ok(TreeState::PostmasterExited(self.exit()?)),
            4 => Ok(TreeState::Empty(self.optional(Self::exit)?)),
            _ => Err(InvalidPayload),
        }
    }
}

/// Payload encoder. It reuses its buffer, so it stops allocating once the buffer has grown.
struct PayloadWriter<'a>(&'a mut Vec<u8>);

impl PayloadWriter<'_> {
    fn u8(&mut self, v: u8) {
        self.0.push(v);
    }

    fn u32(&mut self, v: u32) {
        self.0.extend_from_slice(&v.to_le_bytes());
    }

    fn i32(&mut self, v: i32) {
        self.0.extend_from_slice(&v.to_le_bytes());
    }

    fn time(&mut self, v: BootTime) {
        self.0.extend_from_slice(&v.as_nanos().to_le_bytes());
    }

    fn optional<T>(&mut self, v: Option<T>, write: impl FnOnce(&mut Self, T)) {
        self.u8(u8::from(v.is_some()));
        if let Some(v) = v {
            write(self, v);
        }
    }

    fn list<T>(&mut self, list: &[T], mut write: impl FnMut(&mut Self, &T)) {
        self.u32(u32::try_from(list.len()).unwrap_or(u32::MAX));
        for item in list {
            write(self, item);
        }
    }

    fn text(&mut self, v: &[u8]) {
        self.u32(u32::try_from(v.len()).unwrap_or(u32::MAX));
        self.0.extend_from_slice(v);
    }

    fn path(&mut self, v: &Path) {
        self.text(v.as_os_str().as_bytes());
    }

    fn kind(&mut self, v: FencingKind) {
        self.u8(match v {
            FencingKind::PidNamespace => 1,
            FencingKind::BestEffort => 3,
        });
    }

    fn exit(&mut self, v: ProcessExit) {
        let (tag, value) = match v {
            ProcessExit::Code(code) => (0, code),
            ProcessExit::Signal(signal) => (1, signal),
        };
        self.u8(tag);
        self.i32(value);
    }

    fn tree(&mut self, v: TreeState) {
        match v {
            // `Lost` exists only on the client side. A guard never sends it.
            TreeState::Idle | TreeState::Lost => self.u8(0),
            TreeState::Starting => self.u8(1),
            TreeState::Running => self.u8(2),
            TreeState::PostmasterExited(exit) => {
                self.u8(3);
                self.exit(exit);
            }
            TreeState::Empty(exit) => {
                self.u8(4);
                self.optional(exit, Self::exit);
            }
        }
    }
}

fn write_header(buf: &mut Vec<u8>, kind: u8, id: u32) {
    buf.clear();
    buf.extend_from_slice(&[MAGIC, VERSION, kind, 0]);
    buf.extend_from_slice(&id.to_le_bytes());
}

fn parse_header(packet: &[u8]) -> Result<(u8, u32, PayloadReader<'_>), DecodeError> {
    let mut r = PayloadReader(packet.get(..HEADER_BYTES).ok_or(DecodeError::Header)?);
    let [magic, version, kind, reserved] = r.array().map_err(|_| DecodeError::Header)?;
    let id = r.u32().map_err(|_| DecodeError::Header)?;
    if magic != MAGIC || reserved != 0 {
        return Err(DecodeError::Header);
    }
    if version != VERSION {
        return Err(DecodeError::Unsupported(id));
    }
    Ok((kind, id, PayloadReader(packet.get(HEADER_BYTES..).unwrap_or_default())))
}

impl Request {
    /// Encodes this request into `buf`, replacing its contents.
    pub fn encode(&self, id: u32, buf: &mut Vec<u8>) {
        let kind = match self {
            Request::Start(_) => 1,
            Request::Arm(_) => 2,
            Request::Signal(_) => 3,
            Request::Kill => 4,
            Request::Status => 5,
            Request::PidFd => 6,
            Request::Exit => 7,
        };
        write_header(buf, kind, id);
        let mut w = PayloadWriter(buf);
        match self {
            Request::Start(spec) => write_spec(&mut w, spec),
            Request::Arm(deadline) => w.time(*deadline),
            Request::Signal(signal) => w.i32(*signal),
            Request::Kill | Request::Status | Request::PidFd | Request::Exit => {}
        }
    }

    /// Decodes a request. Trailing bytes make it malformed.
    pub fn decode(packet: &[u8]) -> Result<(u32, Request), DecodeError> {
        let (kind, id, mut r) = parse_header(packet)?;
        let bad = |_: InvalidPayload| DecodeError::Payload(id);
        let request = match kind {
            1 => Request::Start(Box::new(read_spec(&mut r).map_err(bad)?)),
            2 => Request::Arm(r.time().map_err(bad)?),
            3 => Request::Signal(r.i32().map_err(bad)?),
            4 => Request::Kill,
            5 => Request::Status,
            6 => Request::PidFd,
            7 => Request::Exit,
            _ => return Err(DecodeError::Unsupported(id)),
        };
        if r.0.is_empty() { Ok((id, request)) } else { Err(DecodeError::Payload(id)) }
    }
}

impl Reply {
    /// Encodes this reply into `buf`, replacing its contents.
    pub fn encode(&self, id: u32, buf: &mut Vec<u8>) {
        let kind = match self {
            Reply::Done => 0x80,
            Reply::Status(_) => 0x81,
            Reply::Armed(_) => 0x82,
            Reply::PidFd(_) => 0x83,
            Reply::Refused(_) => 0x84,
            Reply::Event(_) => 0xC0,
        };
        write_header(buf, kind, id);
        let mut w = PayloadWriter(buf);
        match self {
            Reply::Done => {}
            Reply::Status(status) => write_status(&mut w, status),
            Reply::Armed(deadline) => w.time(*deadline),
            Reply::PidFd(kind) => w.kind(*kind),
            Reply::Refused(refusal) => write_refusal(&mut w, *refusal),
            Reply::Event(tree) => w.tree(*tree),
        }
    }

    /// Decodes a reply or event, ignoring trailing bytes.
    pub fn decode(packet: &[u8]) -> Result<(u32, Reply), DecodeError> {
        let (kind, id, mut r) = parse_header(packet)?;
        let bad = |_: InvalidPayload| DecodeError::Payload(id);
        let reply = match kind {
            0x80 => Reply::Done,
            0x81 => Reply::Status(Box::new(read_status(&mut r).map_err(bad)?)),
            0x82 => Reply::Armed(r.time().map_err(bad)?),
            0x83 => Reply::PidFd(r.kind().map_err(bad)?),
            0x84 => Reply::Refused(read_refusal(&mut r).map_err(bad)?),
            0xC0 => Reply::Event(r.tree().map_err(bad)?),
            _ => return Err(DecodeError::Unsupported(id)),
        };
        Ok((id, reply))
    }
}

fn write_spec(w: &mut PayloadWriter<'_>, spec: &StartSpec) {
    w.path(&spec.program);
    w.list(&spec.argv, |w, arg| w.text(arg.as_bytes()));
    w.list(&spec.env, |w, (name, value)| {
        w.text(name.as_bytes());
        w.text(value.as_bytes());
    });
    w.optional(spec.credentials.as_ref(), |w, c| {
        w.u32(c.uid);
        w.u32(c.gid);
        w.list(&c.groups, |w, group| w.u32(*group));
    });
    w.path(&spec.working_dir);
    w.path(&spec.log_file);
    w.u32(spec.umask);
    w.u8(0); // reserved
    w.u8(u8::from(spec.best_effort));
    w.optional(spec.only, PayloadWriter::kind);
}

fn read_spec(r: &mut PayloadReader<'_>) -> Result<StartSpec, InvalidPayload> {
    Ok(StartSpec {
        program: r.path()?,
        argv: r.list(PayloadReader::text)?,
        env: r.list(|r| Ok((r.text()?, r.text()?)))?,
        credentials: r.optional(|r| {
            Ok(Credentials { uid: r.u32()?, gid: r.u32()?, groups: r.list(PayloadReader::u32)? })
        })?,
        working_dir: r.path()?,
        log_file: r.path()?,
        umask: r.u32()?,
        best_effort: {
            r.reserved(1)?;
            r.flag()?
        },
        only: r.optional(PayloadReader::kind)?,
    })
}

fn write_status(w: &mut PayloadWriter<'_>, status: &GuardStatus) {
    w.text(status.guard_id.as_str().as_bytes());
    w.i32(status.guard_pid);
    w.optional(status.init_pid, PayloadWriter::i32);
    w.optional(status.postmaster_pid, PayloadWriter::i32);
    w.tree(status.tree);
    w.optional(status.deadline, PayloadWriter::time);
    w.optional(status.fencing, PayloadWriter::kind);
}

fn read_status(r: &mut PayloadReader<'_>) -> Result<GuardStatus, InvalidPayload> {
    Ok(GuardStatus {
        guard_id: GuardId::new(r.text()?).map_err(|_| InvalidPayload)?,
        guard_pid: r.i32()?,
        init_pid: r.optional(PayloadReader::i32)?,
        postmaster_pid: r.optional(PayloadReader::i32)?,
        tree: r.tree()?,
        deadline: r.optional(PayloadReader::time)?,
        fencing: r.optional(PayloadReader::kind)?,
    })
}

fn write_refusal(w: &mut PayloadWriter<'_>, refusal: GuardRefusal) {
    match refusal {
        GuardRefusal::Malformed => w.u8(0),
        GuardRefusal::Unsupported => w.u8(1),
        GuardRefusal::AlreadyStarted => w.u8(2),
        GuardRefusal::NotRunning => w.u8(3),
        GuardRefusal::TreeEnded => w.u8(4),
        GuardRefusal::TreeAlive => w.u8(5),
        GuardRefusal::DeadlinePassed => w.u8(6),
        GuardRefusal::DeadlineTooFar => w.u8(7),
        GuardRefusal::DeadlineBackwards { in_force } => {
            w.u8(8);
            w.time(in_force);
        }
        GuardRefusal::System { errno } => {
            w.u8(9);
            w.i32(errno);
        }
        GuardRefusal::NoFencing { pid_namespace, user_namespace } => {
            w.u8(10);
            w.i32(pid_namespace);
            w.i32(user_namespace);
            w.i32(0); // reserved
        }
        GuardRefusal::Failed { stage, errno } => {
            w.u8(11);
            w.u8(stage.code());
            w.i32(errno);
        }
    }
}

fn read_refusal(r: &mut PayloadReader<'_>) -> Result<GuardRefusal, InvalidPayload> {
    Ok(match r.u8()? {
        0 => GuardRefusal::Malformed,
        1 => GuardRefusal::Unsupported,
        2 => GuardRefusal::AlreadyStarted,
        3 => GuardRefusal::NotRunning,
        4 => GuardRefusal::TreeEnded,
        5 => GuardRefusal::TreeAlive,
        6 => GuardRefusal::DeadlinePassed,
        7 => GuardRefusal::DeadlineTooFar,
        8 => GuardRefusal::DeadlineBackwards { in_force: r.time()? },
        9 => GuardRefusal::System { errno: r.i32()? },
        10 => {
            let (pid_namespace, user_namespace) = (r.i32()?, r.i32()?);
            r.reserved(4)?;
            GuardRefusal::NoFencing { pid_namespace, user_namespace }
        }
        11 => GuardRefusal::Failed {
            stage: StartStage::from_code(r.u8()?).ok_or(InvalidPayload)?,
            errno: r.i32()?,
        },
        _ => return Err(InvalidPayload),
    })
}

#[cfg(test)]
mod tests;
