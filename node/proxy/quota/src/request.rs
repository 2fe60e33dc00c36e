//! A request of the mesh: the limits that apply to it, and its key in each.

use starling_policy::Caller;
use starling_proto::{HeaderList, SpiffeId};

use crate::counters::{Counters, Slot};
use crate::document::Limit;
use crate::key::{self, Attribute};

/// A request or connection from a node of the mesh.
#[derive(Debug, Clone, Copy)]
pub struct Request<'r> {
    /// The calling service.
    pub caller: Caller<'r>,
    /// The calling node.
    pub node: &'r SpiffeId,
    /// Empty for TCP and UDP, like the target and the headers.
    pub method: &'r [u8],
    /// Path and query.
    pub target: &'r [u8],
    /// The `Host` that the program gets.
    pub authority: &'r [u8],
    /// The headers.
    pub headers: &'r HeaderList,
    /// Port of the service.
    pub port: u16,
    /// The port that the client called, if a route has led it to another port of the same service. Limits for either apply.
    pub routed_from: Option<u16>,
    /// The calling node has made the request for a mirror.
    pub is_mirrored: bool,
    /// The calling node has sent the request before, and that attempt may have been charged.
    pub is_charged: bool,
    /// The request is checked again after [`Refusal::Undecided`](crate::Refusal::Undecided).
    pub can_wait: bool,
}

impl Limit {
    /// Whether the limit counts a request of the mesh. `request` is called only if a condition needs it.
    pub fn selects<'r>(
        &self,
        caller: Caller<'_>,
        target: &[u8],
        request: impl FnOnce() -> starling_policy::Request<'r>,
    ) -> bool {
        !self.is_for_gateways()
            && self.selector.as_ref().is_none_or(|selector| {
                selector.matches_caller(caller)
                    && (!selector.has_operations() || selector.matches_operation(&request(), target))
            })
    }
}

impl Request<'_> {
    pub(crate) fn is_selected(&self, limit: &Limit) -> bool {
        let selects = |port| {
            limit.selects(self.caller, self.target, || {
                starling_policy::Request::new(self.caller, self.method, self.target, port)
            })
        };
        selects(self.port) || self.routed_from.is_some_and(selects)
    }

    /// The counter of the request in a limit. The error is the name of a repeated header.
    pub(crate) fn slot(&self, counters: &mut Counters) -> Result<Slot, String> {
        let key = if counters.limit().by.is_empty() {
            key::ALL
        } else if let Caller::Service(service) = self.caller
            && counters.limit().is_by_caller()
        {
            return Ok(counters.slot_of_service(service));
        } else {
            self.key(counters.limit())?
        };
        Ok(counters.slot(key, || self.caller_name()))
    }

    fn key(&self, limit: &Limit) -> Result<u64, String> {
        let mut repeated = None;
        let key = limit.key(|attribute| match (attribute, self.caller) {
            (Attribute::Caller, Caller::Service(service)) => service.path().as_bytes(),
            // A node's name cannot collide with a service's path, because only the path has a slash.
            (Attribute::Caller, Caller::AnyOf(_)) => self.node.node().as_bytes(),
            (Attribute::Method, _) => self.method,
            (Attribute::Path, _) => self.target,
            (Attribute::RemoteAddress, _) => key::client_address(self.headers, limit.trusted_hops),
            (Attribute::Header(name), _) if name == "host" => self.authority,
            (Attribute::Header(name), _) => key::header(self.headers, name).unwrap_or_else(|_| {
                repeated = Some(name);
                &[]
            }),
            (Attribute::Descriptor(_), _) => &[],
        });
        repeated.cloned().map_or(Ok(key), Err)
    }

    fn caller_name(&self) -> String {
        match self.caller {
            Caller::Service(service) => service.to_string(),
            Caller::AnyOf(_) => format!("node:{}", self.node.node()),
        }
    }
}
