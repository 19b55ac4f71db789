//! Finds listeners that are configured with the same port, which would prevent the node from
//! starting.

use std::net::SocketAddr;

use jabiru_net::listen_address::overlap;

use crate::config::Config;

/// Returns the addresses of all TCP listeners that this configuration opens, each with the
/// configuration key that sets it.
fn configured_listeners(config: &Config) -> Vec<(&'static str, SocketAddr)> {
    let (c2s, web, admin) = (&config.c2s, &config.c2s.websocket, &config.admin);
    let (s2s, component) = (&config.s2s, &config.component);
    let mut keys = vec![
        ("cluster.listen", std::slice::from_ref(&config.cluster.listen)),
        ("c2s.listen", &c2s.listen),
        ("c2s.direct_tls_listen", &c2s.direct_tls_listen),
        ("c2s.proxy_protocol.listen", &c2s.proxy_protocol.listen),
        ("c2s.proxy_protocol.direct_tls_listen", &c2s.proxy_protocol.direct_tls_listen),
        ("c2s.websocket.listen", &web.listen),
        ("c2s.websocket.proxy_protocol_listen", &web.proxy_protocol_listen),
        ("c2s.websocket.plain_listen", &web.plain_listen),
        ("admin.http_listen", &admin.http_listen),
        ("acme.listen", config.acme.listen_addresses()),
    ];
    if config.has_federation() {
        keys.extend([
            ("s2s.listen", &s2s.listen[..]),
            ("s2s.direct_tls_listen", &s2s.direct_tls_listen),
            ("s2s.proxy_protocol.listen", &s2s.proxy_protocol.listen),
            ("s2s.proxy_protocol.direct_tls_listen", &s2s.proxy_protocol.direct_tls_listen),
        ]);
    }
    if config.api.enabled {
        keys.extend([
            ("api.listen", &config.api.listen[..]),
            ("api.tls_listen", &config.api.tls_listen),
        ]);
    }
    if component.has_components() {
        let proxy_protocol = &component.proxy_protocol;
        keys.extend([
            ("component.listen", &component.listen[..]),
            ("component.direct_tls_listen", &component.direct_tls_listen),
            ("component.proxy_protocol.listen", &proxy_protocol.listen),
            ("component.proxy_protocol.direct_tls_listen", &proxy_protocol.direct_tls_listen),
        ]);
    }
    let one_for_each_address = |(key, addresses): (&'static str, &[SocketAddr])| {
        addresses.iter().map(move |address| (key, *address)).collect::<Vec<_>>()
    };
    keys.into_iter().flat_map(one_for_each_address).collect()
}

pub(super) fn faults(config: &Config) -> Vec<(&'static str, String)> {
    let listeners = configured_listeners(config);
    let mut faults = Vec::new();
    for (index, (key, address)) in listeners.iter().enumerate() {
        let earlier = listeners.iter().take(index).find(|(_, other)| overlap(*address, *other));
        if let Some((other_key, other)) = earlier {
            let port = address.port();
            faults.push((
                *key,
                format!(
                    "port {port} of {address} is already used by {other_key} ({other}); give \
                    each listener a port of its own"
                ),
            ));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &[&str]) {
        let config = Config::from_text(text).expect("TOML");
        let found: Vec<&str> = faults(&config).into_iter().map(|(key, _)| key).collect();
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn listeners_with_the_same_port_are_reported() {
        check("", &[]);
        check("[c2s]\nlisten = ['[::]:5223']", &["c2s.direct_tls_listen"]);
        check("[c2s]\nlisten = ['*:5222', 'localhost:5222']", &["c2s.listen"]);
        check("[admin]\nhttp_listen = ['127.0.0.1:4369']", &["admin.http_listen"]);
        // no conflict, because one of the two listeners is disabled or the system chooses the port
        check("[s2s_manager]\nenabled = false\n[s2s]\nlisten = ['[::]:5222']", &[]);
        check("[component]\nlisten = ['[::]:5222']", &[]);
        check("[c2s]\nlisten = ['127.0.0.1:0', '127.0.0.1:0']", &[]);
    }
}
