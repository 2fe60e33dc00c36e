//! Test servers. Each has its own port; HTTP servers record their requests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{Request, Response, request};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Notify, mpsc};

pub(crate) type AnyBody = UnsyncBoxBody<Bytes, std::io::Error>;

#[derive(Debug, Clone)]
pub(crate) struct ReceivedRequest {
    pub(crate) head: request::Parts,
    pub(crate) body: Bytes,
}

impl ReceivedRequest {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).map(|value| value.to_str().unwrap())
    }
}

/// A running test server.
#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    seen: Arc<Mutex<Vec<ReceivedRequest>>>,
}

impl Backend {
    /// An HTTP/1 server that reads each request completely and responds with `respond`.
    pub(crate) async fn http(respond: impl Fn(&ReceivedRequest) -> Response<AnyBody> + Clone + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Self { address: listener.local_addr().unwrap(), seen: Arc::default() };
        let seen = Arc::clone(&backend.seen);
        Self::accept(listener, move |stream| {
            let (seen, respond) = (Arc::clone(&seen), respond.clone());
            let service = service_fn(move |request: Request<Incoming>| {
                let (seen, respond) = (Arc::clone(&seen), respond.clone());
                async move {
                    let (head, body) = request.into_parts();
                    // A client that has disconnected gets no response.
                    let body = body.collect().await.map_err(|error| error.to_string())?;
                    let request = ReceivedRequest { head, body: body.to_bytes() };
                    let response = respond(&request);
                    seen.lock().push(request);
                    Ok::<_, String>(response)
                }
            });
            async move {
                let _ = hyper::server::conn::http1::Builder::new()
                    .max_buf_size(256 * 1024)
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
            }
        });
        backend
    }

    /// Responds with 200 and this body.
    pub(crate) async fn fixed(text: &'static str) -> Self {
        Self::http(move |_| Response::new(full(text))).await
    }

    /// Responds with 200 and the body of the request.
    pub(crate) async fn echo_body() -> Self {
        Self::http(|request| Response::new(full(request.body.clone()))).await
    }

    /// Runs `serve` for each connection.
    pub(crate) async fn raw<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Self { address: listener.local_addr().unwrap(), seen: Arc::default() };
        Self::accept(listener, serve);
        backend
    }

    /// Like [`Self::raw`], and sends each result of `serve` to the channel.
    pub(crate) async fn reporting<F, T>(
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> (Self, mpsc::UnboundedReceiver<T>)
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let (sender, results) = mpsc::unbounded_channel();
        let backend = Self::raw(move |stream| {
            let (serving, sender) = (serve(stream), sender.clone());
            async move { drop(sender.send(serving.await)) }
        });
        (backend.await, results)
    }

    /// Sends `greeting`, then echoes all bytes.
    pub(crate) async fn echo(greeting: &'static str) -> Self {
        Self::raw(move |mut stream| async move {
            stream.write_all(greeting.as_bytes()).await.unwrap();
            let (mut reader, mut writer) = stream.split();
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        })
        .await
    }

    /// Reads a request head, sends these bytes and closes the connection.
    pub(crate) async fn replies(response: impl Into<Bytes>) -> Self {
        let response = response.into();
        Self::raw(move |mut stream| {
            let response = response.clone();
            async move {
                read_head(&mut stream).await;
                let _ = stream.write_all(&response).await;
            }
        })
        .await
    }

    /// Reads a request head, sends these bytes and leaves the connection open.
    pub(crate) async fn hangs_after(response: &'static str) -> Self {
        Self::raw(move |mut stream| async move {
            read_head(&mut stream).await;
            let _ = stream.write_all(response.as_bytes()).await;
            std::future::pending::<()>().await;
        })
        .await
    }

    fn accept<F>(listener: TcpListener, serve: impl Fn(TcpStream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream));
            }
        });
    }

    /// All requests so far.
    pub(crate) fn requests(&self) -> Vec<ReceivedRequest> {
        self.seen.lock().clone()
    }

    pub(crate) fn last(&self) -> ReceivedRequest {
        self.seen.lock().last().unwrap().clone()
    }
}

pub(crate) fn full(text: impl Into<Bytes>) -> AnyBody {
    Full::new(text.into()).map_err(|never: !| never).boxed_unsync()
}

/// An address without a listener. Its socket stays bound, or the backend of another test could get the port. A
/// listener that names the port can still have it.
pub(crate) fn closed_port() -> SocketAddr {
    let socket = Box::leak(Box::new(TcpSocket::new_v4().unwrap()));
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.local_addr().unwrap()
}

/// Reads up to the empty line after a head.
pub(crate) async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => break,
        }
    }
    String::from_utf8(head).unwrap()
}

/// Holds each request until the `Notify` fires. The counter has the number of requests so far.
pub(crate) async fn holding_backend() -> (Backend, Arc<Notify>, Arc<AtomicUsize>) {
    let (go, held) = (Arc::new(Notify::new()), Arc::new(AtomicUsize::new(0)));
    let (gate, count) = (Arc::clone(&go), Arc::clone(&held));
    let backend = Backend::raw(move |mut stream| {
        let (gate, count) = (Arc::clone(&gate), Arc::clone(&count));
        async move {
            while !read_head(&mut stream).await.is_empty() {
                count.fetch_add(1, Ordering::Relaxed);
                gate.notified().await;
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nheld").await.unwrap();
            }
        }
    })
    .await;
    (backend, go, held)
}

/// Responds with this status. The counter has the number of requests so far.
pub(crate) async fn status_backend(status: u16) -> (Backend, Arc<AtomicUsize>) {
    let served = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&served);
    let backend = Backend::http(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        Response::builder().status(status).body(full("sorry")).unwrap()
    })
    .await;
    (backend, served)
}
