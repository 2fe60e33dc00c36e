//! Completes a stored table of 0.4.0 or earlier, which lacks its cluster.

use super::table::AddressTable;

/// `cluster` is that of the stored plan.
pub(super) fn complete(mut table: AddressTable, cluster: u64) -> AddressTable {
    if table.cluster == 0 {
        table.cluster = cluster;
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_of_0_2c_keeps_its_ports_and_gets_the_cluster_of_the_plan() {
        let port = json!({
            "service": "orders.shop", "alias": "orders-http.shop", "import": null, "is_first": true, "has_selector": true,
            "has_affinity": true, "is_local": false, "is_labelled": true, "backends": [],
        });
        let stored = serde_json::from_value(json!({"ports": {"10.96.0.5:80": port}, "with_ipv6": []})).unwrap();

        let table = complete(stored, 7);
        let port = &table.ports[&"10.96.0.5:80".parse().unwrap()];
        assert_eq!((table.cluster, port.has_affinity, port.affinity_seconds), (7, true, None));
    }
}
