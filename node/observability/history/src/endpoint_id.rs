//! The name of an endpoint within its service. The history uses names, because the numbers of instances are reused.

use std::fmt;

use starling_proto::{Endpoint, InstanceName, Port};

/// One port of one instance. Displayed as its node, with instance and port unless they are the default ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EndpointId {
    /// Name of the node.
    pub node: String,
    /// Name of the instance.
    pub instance: InstanceName,
    /// Name of a further port, or else its number. Empty for the default port.
    pub port: String,
}

impl EndpointId {
    /// `number`: the number of the endpoint on its node.
    pub fn new(node: &str, instance: &InstanceName, number: u32, port_name: &str) -> Self {
        let port = match Port::split(number).1 {
            None => String::new(),
            Some(port) if port_name.is_empty() => port.number.to_string(),
            Some(_) => port_name.to_owned(),
        };
        Self { node: node.to_owned(), instance: instance.clone(), port }
    }

    /// The default port of the instance that is named after its node.
    pub fn of_node(node: &str) -> Self {
        Self { node: node.to_owned(), instance: InstanceName::default_for(node, None), port: String::new() }
    }

    /// Such as `container shop-db-1 on host a`, if the instance is this container.
    pub fn in_container(&self, container: &str) -> String {
        let port = if self.port.is_empty() { String::new() } else { format!(" (port {})", self.port) };
        format!("container {container} on host {}{port}", self.node)
    }

    /// The name of the instance, unless it is named after its node.
    pub fn own_name(&self) -> Option<&InstanceName> {
        (self.instance != InstanceName::default_for(&self.node, None)).then_some(&self.instance)
    }
}

impl From<&Endpoint> for EndpointId {
    fn from(endpoint: &Endpoint) -> Self {
        Self::new(endpoint.spiffe.node(), &endpoint.instance, endpoint.key.instance, &endpoint.port_name)
    }
}

impl fmt::Display for EndpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        match (self.own_name(), self.port.as_str()) {
            (None, "") => f.write_str(node),
            (None, port) => write!(f, "{node} (port {port})"),
            (Some(instance), "") => write!(f, "{node} (instance {instance})"),
            (Some(instance), port) => write!(f, "{node} (instance {instance}, port {port})"),
        }
    }
}
