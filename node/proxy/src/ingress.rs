//! Ingress for clients outside the mesh: TLS by server name or plaintext, and routing of requests to services.

pub(crate) mod proxy_protocol;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::header::LOCATION;
use http::uri::{Authority, PathAndQuery};
use http::{Response, StatusCode};
use starling_config::ingress::{self, IngressRule, NoRoute};
use starling_connection::edge::EdgeServer;
use starling_http::{RequestHead, headers};
use starling_proto::{HeaderList, Known, Rejected, ServiceName, TraceparentMode, header_name};

use self::proxy_protocol::Proxied;
use crate::outbound::{Destination, ListenerKind, ListenerRoute, LiveListener};
use crate::public_sites::{CHALLENGE_PATH, PublicSites, Site};
use crate::refused_proxy_header::{LastRefusedProxyHeader, RefusedProxyHeader};

/// An address that accepts clients outside the mesh.
#[derive(Debug)]
pub struct Ingress {
    /// TLS configuration; `None` for plaintext.
    pub tls: Option<EdgeServer>,
    /// Destination of requests or connections.
    pub target: IngressTarget,
    /// Networks of proxies whose `X-Forwarded-*` headers are accepted.
    pub trusted_proxies: Vec<ipnet::IpNet>,
    /// The only headers that are accepted from these proxies, in lower case.
    pub trusted_headers: Vec<String>,
    /// The trusted proxies begin each connection with the PROXY protocol.
    pub has_proxy_protocol: bool,
    /// The path at which the ingress itself responds to health checks.
    pub health_path: Option<String>,
    /// Controls the `traceparent` header for applications. Overrides the setting of the mesh.
    pub traceparent: Option<TraceparentMode>,
}

/// Destination of requests or connections.
#[derive(Debug)]
pub enum IngressTarget {
    /// Routes HTTP requests by host and path. The most specific route applies.
    Routes(Vec<IngressRule>),
    /// Sends everything to one service: HTTP as requests, other protocols as bytes.
    Service(Destination),
    /// Like `Routes`, but also serves the [`PublicSites`], with their certificates.
    Sites(Vec<IngressRule>),
    /// Redirects the requests that a `Sites` ingress would serve to HTTPS at this port. A request whose TLS a load balancer
    /// has terminated is served instead.
    Redirect(Vec<IngressRule>, u16),
}

/// The result of routing a request at an ingress.
#[derive(Debug)]
pub enum Routed {
    /// The request is sent to this destination.
    Service(Destination),
    /// The request is for a public name.
    Site(Site),
    /// The request is a health check of an ingress that serves these services.
    Health(Vec<ServiceName>),
    /// The ingress responds itself.
    Response(Box<Response<Bytes>>),
}

/// A connection from outside the mesh, as the context of its requests.
#[derive(Debug, Clone)]
pub struct IngressConnection {
    /// The ingress that accepted the connection.
    ingress: Arc<Ingress>,
    /// IP address of the client or proxy.
    peer: Option<IpAddr>,
    /// Set if a load balancer has named the client.
    proxied: Option<Proxied>,
    /// The listener of the ingress, whose configuration may change while the connection is open.
    listener: Option<LiveListener>,
}

pub(crate) const FORWARDED_FOR: &str = "x-forwarded-for";

/// Whether only proxies or services of the mesh may send this header.
fn is_reserved(name: &str) -> bool {
    let name = header_name::folded(name);
    header_name::is_proxy_header(&name) || headers::is_mesh_header(&name)
}

/// Removes headers that bypass the other checks: those that CGI-style servers cannot tell from a reserved name, and
/// reserved names in `Connection`, which would remove the headers set by this node.
fn remove_bypassing_headers(headers: &mut HeaderList) {
    let is_disguised = |name: &str| header_name::folded(name) != name && is_reserved(name);
    headers.retain(|field| !is_disguised(field.name_text()));

    let options = || headers.members(Known::Connection).filter_map(|option| str::from_utf8(option).ok());
    if options().any(is_reserved) {
        let rest = options().filter(|name| !is_reserved(name)).collect::<Vec<_>>().join(", ");
        headers.set(Known::Connection, rest);
    }
}

fn authority(request: &RequestHead) -> Result<&str, Rejected> {
    let header =
        str::from_utf8(request.headers.get(Known::Host).unwrap_or_default()).ok().filter(|host| host.is_ascii());
    request.uri.authority().map(Authority::as_str).or(header).ok_or(Rejected::BadHost)
}

fn host(request: &RequestHead) -> Result<&str, Rejected> {
    ingress::host_of(authority(request)?).ok_or(Rejected::BadHost)
}

fn by_routes(routes: &[IngressRule], request: &RequestHead) -> Result<Destination, Rejected> {
    match ingress::choose(routes, authority(request)?, request.uri.path().as_bytes()) {
        Ok(route) => Ok(Destination::new(route.service.clone(), route.port.unwrap_or(0))),
        Err(NoRoute::NoMatch) => Err(Rejected::NoRoute),
        Err(NoRoute::InvalidHost) => Err(Rejected::BadHost),
        Err(NoRoute::AmbiguousPath) => Err(Rejected::AmbiguousPath),
    }
}

fn by_claims(routes: &[IngressRule], request: &RequestHead, sites: &PublicSites) -> Result<Routed, Rejected> {
    match sites.site(host(request)?) {
        Some(site) => Ok(Routed::Site(site)),
        None => by_routes(routes, request).map(Routed::Service),
    }
}

impl IngressTarget {
    /// All services to which it sends requests.
    fn services(&self, sites: &PublicSites) -> Vec<ServiceName> {
        let routed = |routes: &[IngressRule]| routes.iter().map(|route| route.service.clone()).collect::<Vec<_>>();
        match self {
            Self::Service(destination) => vec![destination.service.clone()],
            Self::Routes(routes) => routed(routes),
            Self::Sites(routes) | Self::Redirect(routes, _) => [routed(routes), sites.services()].concat(),
        }
    }
}

/// Builds the redirect to HTTPS. Its status is 308, so that the client keeps its method and body.
fn redirect_to_https(request: &RequestHead, host: &str, port: u16) -> Result<Response<Bytes>, Rejected> {
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let port = if port == 443 { String::new() } else { format!(":{port}") };
    let target = request.uri.path_and_query().map(PathAndQuery::as_str).filter(|target| target.starts_with('/'));

    let response = Response::builder().status(StatusCode::PERMANENT_REDIRECT);
    let location = format!("https://{host}{port}{}", target.unwrap_or("/"));
    response.header(LOCATION, location).body(Bytes::new()).map_err(|_| Rejected::BadTarget)
}

impl From<Ingress> for IngressConnection {
    fn from(ingress: Ingress) -> Self {
        Self { ingress: Arc::new(ingress), peer: None, proxied: None, listener: None }
    }
}

impl IngressConnection {
    /// A connection that `listener` has accepted.
    pub(crate) fn accepted(&self, peer: Option<IpAddr>, listener: &LiveListener) -> Self {
        Self { ingress: Arc::clone(&self.ingress), peer, proxied: None, listener: Some(listener.clone()) }
    }

    /// Whether the connection must begin with the PROXY protocol. Guessing would let a client send the header itself.
    pub(crate) fn expects_proxy_header(&self) -> bool {
        self.ingress.has_proxy_protocol && self.is_trusted()
    }

    /// Attributes the connection to the client that its PROXY protocol header names.
    pub(crate) fn proxied(self, proxied: Proxied) -> Self {
        Self { peer: proxied.client.map(|client| client.ip()).or(self.peer), proxied: Some(proxied), ..self }
    }

    /// The ingress as it was when the connection was accepted.
    pub const fn ingress(&self) -> &Arc<Ingress> {
        &self.ingress
    }

    /// The ingress as it is now configured. A removed one stays as it was, until the connection [has
    /// ended](Self::removed).
    fn current(&self) -> Arc<Ingress> {
        match self.listener.as_ref().map(LiveListener::load).as_ref().map(|listener| &listener.kind) {
            Some(ListenerKind::Route(ListenerRoute::Ingress(current))) => Arc::clone(&current.ingress),
            _ => Arc::clone(&self.ingress),
        }
    }

    /// Whether the ingress was removed from the configuration.
    pub(crate) fn is_removed(&self) -> bool {
        self.listener.as_ref().is_some_and(|listener| listener.stop().is_cancelled())
    }

    /// Waits until the ingress is removed from the configuration.
    pub(crate) async fn removed(&self) {
        match &self.listener {
            Some(listener) => listener.stop().cancelled().await,
            None => std::future::pending().await,
        }
    }

    /// Selects the service for a request.
    ///
    /// # Errors
    /// If no route matches, or programs could read the host or path in another way than the routes do.
    pub fn route(&self, request: &RequestHead, sites: &PublicSites) -> Result<Routed, Rejected> {
        let token = request.uri.path().strip_prefix(CHALLENGE_PATH);
        if let Some(response) =
            token.and_then(|token| sites.key_authorization(host(request).ok()?, token, Instant::now()))
        {
            return Ok(Routed::Response(Response::new(response.into()).into()));
        }

        let ingress = self.current();
        if ingress.health_path.as_deref() == Some(request.uri.path()) {
            return Ok(Routed::Health(ingress.target.services(sites)));
        }

        match &ingress.target {
            IngressTarget::Service(destination) => Ok(Routed::Service(destination.clone())),
            IngressTarget::Routes(routes) => by_routes(routes, request).map(Routed::Service),
            IngressTarget::Sites(routes) => by_claims(routes, request, sites),
            IngressTarget::Redirect(routes, _) if self.reports_https(&request.headers) => {
                by_claims(routes, request, sites)
            }
            IngressTarget::Redirect(routes, port) => {
                let host = host(request)?;
                let is_served = sites.site(host).is_some() || routes.iter().any(|route| route.host.matches(host));
                if !is_served || token.is_some() || host.is_empty() {
                    return Err(Rejected::NoRoute);
                }
                redirect_to_https(request, host, *port).map(|response| Routed::Response(response.into()))
            }
        }
    }

    /// Whether the peer is one of `ingress.trusted`. A client whose address the load balancer does not know is not.
    fn is_trusted(&self) -> bool {
        let is_listed = |peer: IpAddr| self.current().trusted_proxies.iter().any(|net| net.contains(&peer));
        self.peer.is_some_and(is_listed) && self.proxied.is_none_or(|proxied| proxied.client.is_some())
    }

    /// Records that the connection has begun with a PROXY protocol header that the ingress does not expect.
    pub(crate) fn record_refused_header(&self, last: &LastRefusedProxyHeader) {
        // A second header comes from a client of the load balancer, and says nothing about the settings.
        let (Some(peer), None) = (self.peer, self.proxied) else { return };

        let has_load_balancer = !self.ingress.trusted_proxies.is_empty();
        last.record(RefusedProxyHeader { peer, is_trusted: self.is_trusted(), has_load_balancer });
    }

    /// Whether the peer may send this forwarding header, whose name is in lower case.
    pub(crate) fn trusts_header(&self, name: &str) -> bool {
        self.is_trusted() && self.current().trusted_headers.iter().any(|listed| listed == name)
    }

    fn remove_untrusted_headers(&self, headers: &mut HeaderList) {
        let is_allowed = |name: &str| {
            !headers::is_mesh_header(name) && (!header_name::is_proxy_header(name) || self.trusts_header(name))
        };
        headers.retain(|field| is_allowed(field.name_text()));
    }

    /// Whether a load balancer says that the client uses HTTPS.
    fn reports_https(&self, headers: &HeaderList) -> bool {
        let mut trusted = headers.clone();
        self.remove_untrusted_headers(&mut trusted);
        trusted.reports_tls().unwrap_or_else(|| self.is_proxied_https())
    }

    fn is_proxied_https(&self) -> bool {
        self.proxied.is_some_and(|proxied| proxied.is_https)
    }

    /// Removes headers that external clients must not send, and adds `X-Forwarded-*`.
    pub fn set_forwarded_headers(&self, headers: &mut HeaderList, host: Option<&[u8]>) {
        remove_bypassing_headers(headers);
        self.remove_untrusted_headers(headers);

        if let Some(peer) = self.peer {
            // Each proxy may have added a field of its own.
            let peer = peer.to_string();
            let before = headers.get_all(FORWARDED_FOR).filter(|value| value.is_ascii());
            let chain = before.chain([peer.as_bytes()]).collect::<Vec<_>>().join(&b", "[..]);
            headers.set(FORWARDED_FOR, chain);
        }

        let is_https = self.ingress.tls.is_some() || self.is_proxied_https();
        if is_https && !headers.contains(Known::ForwardedProto) {
            headers.append(Known::ForwardedProto, "https");
        } else if !is_https && !headers::states_scheme(headers) {
            headers.append(Known::ForwardedProto, "http");
        }

        if let Some(host) = host
            && !headers.contains(Known::ForwardedHost)
        {
            headers.append(Known::ForwardedHost, host);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(fields: &[(&str, &str)]) -> HeaderList {
        fields.iter().copied().collect()
    }

    fn connection(trusted: &[&str]) -> IngressConnection {
        connection_with(trusted, ["x-forwarded-for", "x-forwarded-proto", "forwarded"].map(str::to_owned).into())
    }

    fn connection_with(trusted: &[&str], trusted_headers: Vec<String>) -> IngressConnection {
        let trusted = trusted.iter().map(|net| net.parse().unwrap()).collect();
        let ingress = Ingress {
            tls: None,
            target: IngressTarget::Routes(Vec::new()),
            trusted_proxies: trusted,
            trusted_headers,
            has_proxy_protocol: false,
            health_path: None,
            traceparent: None,
        };
        IngressConnection { peer: Some([10, 0, 0, 9].into()), ..IngressConnection::from(ingress) }
    }

    #[test]
    fn reserved_headers_of_external_clients_are_removed() {
        let received = [
            ("starling-source", "ns/a/svc/b"),
            ("starling-timeout", "24h"),
            ("x-forwarded-for", "1.2.3.4"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-prefix", "/evil"),
            ("x-forwarded-port", "444"),
            ("x-real-ip", "1.2.3.4"),
            ("true-client-ip", "1.2.3.4"),
            ("forwarded", "for=1.2.3.4"),
            ("starling_source", "ns/a/svc/b"),
            ("x_forwarded-for", "1.2.3.4"),
            ("starling.source", "ns/a/svc/b"),
            ("x.real~ip", "1.2.3.4"),
            ("connection", "close, X-Forwarded-For"),
            ("connection", "x-private"),
            ("x-kept", "1"),
            ("x_kept", "1"),
        ];
        let mut headers = map(&received);
        connection(&[]).set_forwarded_headers(&mut headers, Some(b"shop.example"));
        let expected = [
            ("x-kept", "1"),
            ("x_kept", "1"),
            ("connection", "close, x-private"),
            ("x-forwarded-for", "10.0.0.9"),
            ("x-forwarded-proto", "http"),
            ("x-forwarded-host", "shop.example"),
        ];
        assert_eq!(headers, map(&expected));
    }

    #[test]
    fn only_a_trusted_proxy_reports_https() {
        for (header, is_https) in [
            (("x-forwarded-proto", "HTTPS, http"), true),
            (("x-forwarded-proto", "wss"), true),
            (("x-forwarded-proto", "ws"), false),
            (("forwarded", "for=192.0.2.1; Proto=\"https\", proto=http"), true),
            (("forwarded", "for=192.0.2.1, proto=https"), false),
        ] {
            assert_eq!(connection(&["10.0.0.0/8"]).reports_https(&map(&[header])), is_https, "{header:?}");
            assert!(!connection(&[]).reports_https(&map(&[header])));
        }
    }

    #[test]
    fn client_behind_the_proxy_protocol_cannot_forge_its_address() {
        for (client, address) in [(Some("203.0.113.7:1"), "203.0.113.7"), (None, "10.0.0.9")] {
            let proxied = Proxied { client: client.map(|client| client.parse().unwrap()), is_https: true };
            let mut headers = map(&[("x-forwarded-for", "6.6.6.6"), ("x-forwarded-proto", "http")]);

            connection(&["10.0.0.0/8"]).proxied(proxied).set_forwarded_headers(&mut headers, None);
            assert_eq!(headers, map(&[("x-forwarded-for", address), ("x-forwarded-proto", "https")]));
        }
    }

    #[test]
    fn trusted_proxy_may_send_only_the_listed_headers() {
        let listed = ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-port"].map(str::to_owned).to_vec();
        let received = map(&[
            ("x-forwarded-proto", "https"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-for", "1.2.3.4"),
            ("x-forwarded-host", "forged.example"),
            ("x-original-url", "/admin"),
            ("forwarded", "for=6.6.6.6"),
        ]);

        let balancer = connection_with(&["10.0.0.0/8"], listed.clone());
        let mut headers = received.clone();
        balancer.set_forwarded_headers(&mut headers, Some(b"shop.example"));
        let expected = [
            ("x-forwarded-proto", "https"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-for", "1.2.3.4, 10.0.0.9"),
            ("x-forwarded-host", "shop.example"),
        ];
        assert_eq!(headers, map(&expected));

        assert!(balancer.reports_https(&received));
        assert!(!balancer.reports_https(&map(&[("forwarded", "proto=https")])));
        assert!(!balancer.trusts_header("baggage"));
        assert!(!connection_with(&["192.0.2.0/24"], listed).trusts_header("x-forwarded-for"));
    }

    #[test]
    fn forwarded_headers_of_trusted_proxies_are_kept() {
        let received =
            [("x-forwarded-for", "1.2.3.4, 5.6.7.8"), ("x-forwarded-for", "9.9.9.9"), ("x-forwarded-proto", "https")];
        let mut headers = map(&received);
        connection(&["10.0.0.0/8"]).set_forwarded_headers(&mut headers, None);
        let chain = "1.2.3.4, 5.6.7.8, 9.9.9.9, 10.0.0.9";
        assert_eq!(headers, map(&[("x-forwarded-proto", "https"), ("x-forwarded-for", chain)]));
    }
}
