//! One connection, which is one pair of queues.
//!
//! It ends with [`Error::Protocol`] at the first PDU that a target must not send. It does not
//! limit the commands in flight, so that a test can send too many.

use crate::pdu::{self, Digests, Pdu};
use crate::{Command, Completion, Error, Result, Status, narrow, require, u16_at, u32_at, u64_at};
use futures_util::future::BoxFuture;
use ogee_network::net::{Network, Plane};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Notify, oneshot, watch};

/// Admin and Fabrics commands may carry so much in their capsule.
const ADMIN_INLINE_BYTES: usize = 8192;

/// A byte stream to a target.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Socket for S {}

type Dialling = BoxFuture<'static, io::Result<Box<dyn Socket>>>;

/// The way to a target.
#[derive(Clone)]
pub struct Portal(Arc<dyn Fn() -> Dialling + Send + Sync>);

impl Portal {
    /// Calls `dial` for each connection.
    pub fn new<S: Socket, F>(dial: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
    {
        Self(Arc::new(move || {
            let dialling = dial();
            Box::pin(async move { Ok(Box::new(dialling.await?) as Box<dyn Socket>) })
        }))
    }

    /// Connects by TCP, or through the simulated network of the calling thread.
    pub fn tcp(addr: SocketAddr) -> Self {
        Self::new(move || async move { Network::default().connect(addr, Plane::Data).await })
    }

    /// A new connection, on which nothing was sent.
    pub async fn dial(&self) -> io::Result<Box<dyn Socket>> {
        self.0().await
    }
}

#[derive(Debug)]
struct Pending {
    command: Command,
    /// Bytes of its data that were sent.
    sent: usize,
    received: Vec<u8>,
    reply: oneshot::Sender<Result<Completion>>,
}

#[derive(Debug, Default)]
struct State {
    pending: BTreeMap<u16, Pending>,
    next_cid: u16,
    outgoing: VecDeque<Vec<u8>>,
}

#[derive(Debug)]
struct Connection {
    digests: Digests,
    /// MAXH2CDATA.
    data_bytes_max: usize,
    state: Mutex<State>,
    has_output: Notify,
    end: watch::Sender<Option<Error>>,
}

/// A connection after ICReq and ICResp. Dropping it closes the connection.
#[derive(Debug)]
pub struct Queue {
    connection: Arc<Connection>,
    /// Data up to this size goes in the capsule. Larger data waits for an R2T.
    pub inline_bytes: usize,
}

impl Queue {
    /// Connects, and agrees on the digests. It sends no command.
    pub async fn open(portal: &Portal, digests: Digests) -> Result<Self> {
        let mut socket = portal.dial().await?;
        socket.write_all(&Pdu::ic_request(digests).encode(digests)).await?;
        let answer = unless_terminated(Pdu::read(&mut socket).await?)?;
        require(answer.kind == pdu::IC_RESPONSE, "no ICResp")?;
        require(answer.header[..4] == [0, 0, 0, digests.bits()], "other terms in ICResp")?;
        let data_bytes_max = u32_at(&answer.header, 4) as usize;
        require(data_bytes_max >= 4096, "too small a MAXH2CDATA")?;
        let connection = Arc::new(Connection {
            digests,
            data_bytes_max,
            state: Mutex::default(),
            has_output: Notify::new(),
            end: watch::Sender::new(None),
        });
        tokio::spawn(connection.clone().run(socket));
        Ok(Self { connection, inline_bytes: ADMIN_INLINE_BYTES })
    }

    /// Sends a command, whether or not the future is polled. A bad status is no error here.
    pub fn submit(&self, command: Command) -> BoxFuture<'static, Result<Completion>> {
        let connection = &self.connection;
        let mut state = connection.state.lock();
        if let Some(error) = *connection.end.borrow() {
            return Box::pin(async move { Err(error) });
        }
        let mut cids = (state.next_cid..u16::MAX).chain(0..state.next_cid);
        let cid = cids.find(|cid| !state.pending.contains_key(cid)).expect("a free command id");
        state.next_cid = cid + 1;
        let room = if command.is_fabrics() { ADMIN_INLINE_BYTES } else { self.inline_bytes };
        let capsule = Pdu::capsule(&command, cid, command.data.len() <= room);
        let (reply, answer) = oneshot::channel();
        let pending = Pending { command, sent: capsule.data.len(), received: vec![], reply };
        state.pending.insert(cid, pending);
        connection.send(&mut state, capsule.encode(connection.digests));
        Box::pin(async move { answer.await.unwrap_or(Err(Error::Closed)) })
    }

    /// Runs a command that must succeed.
    pub async fn call(&self, command: Command) -> Result<Completion> {
        self.submit(command).await?.success()
    }

    /// Sends any bytes, after all that was submitted.
    pub fn send_raw(&self, bytes: impl Into<Vec<u8>>) {
        self.connection.send(&mut self.connection.state.lock(), bytes.into());
    }

    /// Waits for the end of the connection, and returns its cause.
    pub async fn closed(&self) -> Error {
        self.connection.closed().await
    }

    /// Closes the connection, and fails its commands. What the socket has taken may still arrive.
    pub fn close(&self, cause: Error) {
        self.connection.close(cause);
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.close(Error::Closed);
    }
}

fn unless_terminated(pdu: Pdu) -> Result<Pdu> {
    if pdu.kind == pdu::C2H_TERMINATE {
        return Err(Error::Terminated { fes: u16_at(&pdu.header, 0), fei: u32_at(&pdu.header, 2) });
    }
    Ok(pdu)
}

impl Connection {
    fn send(&self, state: &mut State, bytes: Vec<u8>) {
        state.outgoing.push_back(bytes);
        self.has_output.notify_one();
    }

    fn close(&self, cause: Error) {
        let mut state = self.state.lock();
        self.end.send_modify(|end| *end = end.or(Some(cause)));
        for pending in std::mem::take(&mut *state).pending.into_values() {
            drop(pending.reply.send(Err(cause)));
        }
    }

    async fn closed(&self) -> Error {
        let mut end = self.end.subscribe();
        end.wait_for(Option::is_some).await.ok().and_then(|end| *end).unwrap_or(Error::Closed)
    }

    async fn run(self: Arc<Self>, socket: Box<dyn Socket>) {
        let (input, output) = tokio::io::split(socket);
        // After a failed write it continues reading, for a termination request may tell the cause.
        tokio::select! {
            biased;
            _ = self.closed() => {}
            Ok(_) = self.write_all(output) => {}
            Err(cause) = self.read_all(input) => self.close(cause),
        }
    }

    async fn write_all(&self, mut output: impl AsyncWrite + Unpin) -> Result<Infallible> {
        loop {
            let next = self.state.lock().outgoing.pop_front();
            match next {
                Some(bytes) => output.write_all(&bytes).await?,
                None => self.has_output.notified().await,
            }
        }
    }

    async fn read_all(&self, input: impl AsyncRead + Unpin) -> Result<Infallible> {
        let mut input = BufReader::new(input);
        loop {
            let pdu = unless_terminated(Pdu::read(&mut input).await?)?;
            require(pdu.has_digests(self.digests), "other digests than agreed")?;
            let state = &mut self.state.lock();
            match pdu.kind {
                pdu::RESPONSE => state.complete(&pdu.header),
                pdu::C2H_DATA => state.take_data(&pdu),
                pdu::R2T => self.send_data(state, &pdu.header),
                _ => Err(Error::Protocol("an unexpected type of PDU")),
            }?;
        }
    }

    fn send_data(&self, state: &mut State, r2t: &[u8]) -> Result<()> {
        let [cid, tag] = [0, 2].map(|at| u16_at(r2t, at));
        let [offset, len] = [4, 8].map(|at| u32_at(r2t, at) as usize);
        let pending = state.command(cid)?;
        let data = pending.command.data.clone();
        let end = offset + len;
        require(offset == pending.sent && len > 0 && end <= data.len(), "an R2T out of range")?;
        pending.sent = end;
        for from in (offset..end).step_by(self.data_bytes_max) {
            let to = end.min(from + self.data_bytes_max);
            let pdu = Pdu::h2c_data(cid, tag, narrow(from), data.slice(from..to), to == end);
            self.send(state, pdu.encode(self.digests));
        }
        Ok(())
    }
}

impl State {
    fn command(&mut self, cid: u16) -> Result<&mut Pending> {
        self.pending.get_mut(&cid).ok_or(Error::Protocol("an answer to no command"))
    }

    fn take_data(&mut self, pdu: &Pdu) -> Result<()> {
        let Pending { command, received, .. } = self.command(u16_at(&pdu.header, 0))?;
        let [offset, len] = [4, 8].map(|at| u32_at(&pdu.header, at) as usize);
        let total = command.read_bytes as usize;
        require(offset == received.len() && offset + len <= total, "data out of range")?;
        require(len == pdu.data.len() && len > 0, "a wrong length of data")?;
        require((pdu.flags & pdu::LAST != 0) == (offset + len == total), "a wrong LAST_PDU")?;
        received.extend_from_slice(&pdu.data);
        if pdu.flags & pdu::SUCCESS == 0 {
            return Ok(());
        }
        self.complete(&[&[0; 12], &pdu.header[..2], &[0; 2]].concat())
    }

    fn complete(&mut self, entry: &[u8]) -> Result<()> {
        let [cid, status_field] = [12, 14].map(|at| u16_at(entry, at));
        let status = Status(status_field >> 1 & 0x7ff);
        let Pending { command, sent, received, .. } = self.command(cid)?;
        let is_whole = *sent == command.data.len() && received.len() == command.read_bytes as usize;
        require(is_whole || status != Status::SUCCESS, "success without all the data")?;
        if let Some(Pending { received, reply, .. }) = self.pending.remove(&cid) {
            drop(reply.send(Ok(Completion {
                status,
                do_not_retry: status_field >> 15 == 1,
                result: u64_at(entry, 0),
                data: received.into(),
            })));
        }
        Ok(())
    }
}
