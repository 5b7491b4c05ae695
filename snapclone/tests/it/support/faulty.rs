//! An S3 server that misbehaves: it passes requests on to a real one, but does to some of them what
//! the test says. HTTP/1.1, one request for each connection.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// What is done to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Nothing.
    None,
    /// It is answered so (status, body) and not passed on.
    Answer(&'static str, String),
    /// The connection is closed before it is read whole.
    Reset,
    /// It is done, but the connection is closed instead of an answer.
    LostAnswer,
    /// Half of the answer's body comes.
    CutBody,
    /// Half of the answer's body comes, and its length says that this is all.
    ShortBody,
    /// One bit of the answer's body is changed.
    Flipped,
    /// It is passed on without its header `If-None-Match`, as if the server did not know that.
    Unconditional,
    /// It waits so long before it is passed on.
    Slow(Duration),
}

impl Fault {
    /// A refusal in S3's words; one without a body if there is no code.
    pub(crate) fn refusal(status: &'static str, code: &str) -> Self {
        let body = format!(
            "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>no</Message></Error>"
        );
        Self::Answer(status, if code.is_empty() { String::new() } else { body })
    }
}

/// A request as rules see it.
#[derive(Debug)]
pub(crate) struct Request {
    /// Method and target, `GET /bucket/key?x=y`.
    pub line: String,
    /// It has the header `If-None-Match`.
    pub is_conditional: bool,
    /// Requests with the same line before it, since the rule was set.
    pub same: usize,
    /// Requests before it, since the rule was set.
    pub before: usize,
}

type Rule = Box<dyn Fn(&Request) -> Fault + Send>;

struct State {
    rule: Rule,
    seen: HashMap<String, usize>,
    all: usize,
}

/// The server.
#[derive(Clone)]
pub(crate) struct Faulty {
    /// `host:port`.
    pub addr: String,
    state: Arc<Mutex<State>>,
}

impl Faulty {
    /// Starts one before the server at `upstream`; it does nothing to requests yet.
    pub(crate) async fn start(upstream: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let addr = listener.local_addr().expect("bound").to_string();
        let state = State { rule: Box::new(|_| Fault::None), seen: HashMap::new(), all: 0 };
        let this = Self { addr, state: Arc::new(Mutex::new(state)) };
        let shared = this.clone();
        let upstream = upstream.to_owned();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let shared = shared.clone();
                let upstream = upstream.clone();
                // A client that has gone says so itself.
                tokio::spawn(async move { shared.serve(client, &upstream).await.ok() });
            }
        });
        this
    }

    /// From now on this is done to requests.
    pub(crate) fn does(&self, rule: impl Fn(&Request) -> Fault + Send + 'static) {
        let mut state = self.state.lock().expect("no panics");
        *state = State { rule: Box::new(rule), seen: HashMap::new(), all: 0 };
    }

    /// Requests since the rule was set.
    pub(crate) fn requests(&self) -> usize {
        self.state.lock().expect("no panics").all
    }

    fn judge(&self, line: String, is_conditional: bool) -> Fault {
        let mut state = self.state.lock().expect("no panics");
        let same = state.seen.get(&line).copied().unwrap_or_default();
        let before = state.all;
        state.seen.insert(line.clone(), same + 1);
        state.all += 1;
        (state.rule)(&Request { line, is_conditional, same, before })
    }

    async fn serve(&self, mut client: TcpStream, upstream: &str) -> io::Result<()> {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(client.read_u8().await?);
        }
        let head = String::from_utf8_lossy(&head).into_owned();
        let (first, rest) = head.split_once("\r\n").unwrap_or_default();
        let is_condition = |line: &str| line.to_ascii_lowercase().starts_with("if-none-match:");
        let line = first.trim_end_matches(" HTTP/1.1").to_owned();
        let fault = self.judge(line, rest.lines().any(is_condition));
        match &fault {
            // What was not read makes a reset of it.
            Fault::Reset => return Ok(()),
            Fault::Slow(pause) => tokio::time::sleep(*pause).await,
            _ => {}
        }
        let mut body = vec![0; length(&head)];
        client.read_exact(&mut body).await?;
        if let Fault::Answer(status, body) = &fault {
            return client.write_all(&answer(status, body.as_bytes())).await;
        }
        let mut server = TcpStream::connect(upstream).await?;
        let dropped = rest
            .split_inclusive("\r\n")
            .filter(|line| fault != Fault::Unconditional || !is_condition(line));
        let rest: String = dropped.collect();
        server.write_all(format!("{first}\r\nConnection: close\r\n{rest}").as_bytes()).await?;
        server.write_all(&body).await?;
        let mut reply = Vec::new();
        server.read_to_end(&mut reply).await?;
        let start =
            reply.windows(4).position(|w| w == b"\r\n\r\n").map_or(reply.len(), |at| at + 4);
        let half = start + (reply.len() - start) / 2;
        match fault {
            Fault::LostAnswer => return Ok(()),
            Fault::CutBody => reply.truncate(half),
            Fault::ShortBody => reply = answer("200 OK", &reply[start..half]),
            Fault::Flipped if half < reply.len() => reply[half] ^= 1,
            _ => {}
        }
        client.write_all(&reply).await
    }
}

fn length(head: &str) -> usize {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let length = headers.rfind(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    length.and_then(|(_, value)| value.trim().parse().ok()).unwrap_or_default()
}

fn answer(status: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}
