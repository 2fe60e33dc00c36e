//! The HTTP/1.1 client of the load generator. It never repeats a request, so that each one that the mesh loses counts.

use anyhow::Context;
use bytes::Bytes;
use http::{Request, Response, Uri, header, request};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;

/// A client of one server, with a connection pool.
pub(crate) struct Client {
    /// `HOST:PORT`; a name is resolved for each connection.
    server: String,
    idle: Mutex<Vec<SendRequest<Empty<Bytes>>>>,
}

impl Client {
    pub(crate) fn of(url: &Uri) -> Self {
        let server = format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(80));
        Self { server, idle: Mutex::default() }
    }

    /// Sends a request and reads the whole response. With `keep`, the connection returns to the pool.
    pub(crate) async fn send(&self, request: Request<Empty<Bytes>>, keep: bool) -> anyhow::Result<Response<Bytes>> {
        let (mut sender, origin) = match self.take_idle().await {
            Some(sender) => (sender, "reused connection"),
            None => (self.connect().await?, "new connection"),
        };

        let (head, body) = sender.send_request(request).await.context(origin)?.into_parts();
        let body = body.collect().await?.to_bytes();

        if keep {
            self.idle.lock().push(sender);
        }
        Ok(Response::from_parts(head, body))
    }

    /// An idle connection that the server has not closed.
    async fn take_idle(&self) -> Option<SendRequest<Empty<Bytes>>> {
        loop {
            let mut sender = self.idle.lock().pop()?;
            if sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }

    async fn connect(&self) -> anyhow::Result<SendRequest<Empty<Bytes>>> {
        let stream = TcpStream::connect(&self.server).await?;
        stream.set_nodelay(true)?;

        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task ends with the sender, which also reports its errors.
        tokio::spawn(connection);
        Ok(sender)
    }
}

pub(crate) fn get(url: &Uri) -> request::Builder {
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    Request::get(path).header(header::HOST, url.authority().map_or("", |authority| authority.as_str()))
}
