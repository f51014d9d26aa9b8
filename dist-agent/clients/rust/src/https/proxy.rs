//! Chooses the proxy for a URL from the usual variables.

use std::net::IpAddr;

use dist_agent_api::Location;
use ureq::http::Uri;
use ureq::{Proxy, ProxyProtocol};

const VARIABLES: [&str; 6] = ["ALL_PROXY", "all_proxy", "HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"];

/// Returns the first HTTP proxy of `ALL_PROXY`, `HTTPS_PROXY` and `HTTP_PROXY`, unless the URL's host is on loopback,
/// or in one of the domains and networks of `NO_PROXY`.
///
/// `variable` reads an environment variable. `warn` gets a text for each unusable proxy that is skipped.
pub fn proxy(url: &str, variable: impl Fn(&str) -> Option<String>, warn: impl Fn(&str)) -> Option<Proxy> {
    let variable = |name: &str| variable(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    let url = url.parse::<Uri>().ok()?;
    let host = url.host()?.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
    let exceptions = variable("NO_PROXY").or_else(|| variable("no_proxy")).unwrap_or_default().to_ascii_lowercase();
    let mut exceptions = exceptions.split([',', ' ', '\t']).filter(|exception| !exception.is_empty());
    if is_loopback(&host) || exceptions.any(|exception| matches(exception, &host, url.port_u16())) {
        return None;
    }
    VARIABLES.into_iter().find_map(|name| {
        let given = Location::new(variable(name)?);
        let proxy = Proxy::new(given.expose()).ok();
        let proxy = proxy.filter(|proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https));
        if proxy.is_none() {
            warn(&format!("{name} is ignored: {given:?} is no HTTP proxy, such as http://proxy.example.com:3128"));
        }
        proxy
    })
}

/// Whether the host of a URL is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// Whether an entry of `NO_PROXY` covers a host. Both are in lower case.
fn matches(exception: &str, host: &str, port: Option<u16>) -> bool {
    if let Some(end) = exception.strip_prefix('*') {
        return host.ends_with(end);
    }
    if let Some(start) = exception.strip_suffix('*') {
        return host.starts_with(start);
    }
    if exception.ends_with('.') && host.starts_with(exception) {
        return true;
    }
    let name = port.and_then(|port| exception.strip_suffix(&format!(":{port}"))).unwrap_or(exception);
    let name = name.trim_matches(['.', '[', ']']);
    match host.parse() {
        Ok(address) => is_in_network(address, name).unwrap_or(false),
        Err(_) => host.strip_suffix(name).is_some_and(|start| start.is_empty() || start.ends_with('.')),
    }
}

/// `network` is an address, optionally with the length of its prefix.
fn is_in_network(address: IpAddr, network: &str) -> Option<bool> {
    let (first, length) = network.split_once('/').unwrap_or((network, "128"));
    let (width, difference) = match (address, first.parse().ok()?) {
        (IpAddr::V4(address), IpAddr::V4(first)) => (u32::BITS, u128::from(address.to_bits() ^ first.to_bits())),
        (IpAddr::V6(address), IpAddr::V6(first)) => (u128::BITS, address.to_bits() ^ first.to_bits()),
        _ => return None,
    };
    Some(difference.unbounded_shr(width.saturating_sub(length.parse().ok()?)) == 0)
}

#[cfg(test)]
mod tests {
    fn proxy(url: &str, variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|pair| pair.0 == name).map(|pair| pair.1.to_owned());
        super::proxy(url, variable, |_| {}).map(|proxy| proxy.host().to_owned())
    }

    #[test]
    fn exceptions_cover_subdomains_and_networks() {
        let check = |url: &str, direct: &[&str], proxied: &[&str]| {
            for exceptions in direct.iter().chain(proxied) {
                let chosen = proxy(url, &[("https_proxy", "proxy.test:3128"), ("NO_PROXY", exceptions)]);
                assert_eq!(chosen.is_none(), direct.contains(exceptions), "{url} with {exceptions}");
            }
        };
        let direct = ["corp.test", "a, Corp.Test", ".corp.test", "*.corp.test", "s3.*", "*", "s3.corp.test:9000"];
        check("https://S3.corp.test:9000/b", &direct, &["", "orp.test", "s3", "a,,.", "corp.test:443"]);
        check("https://id.corp.test/keys", &["corp.test", "localhost, .corp.test"], &["localhost"]);
        check("http://10.1.2.3/b", &["10.0.0.0/8", "10.1.2.3", "10.1.", "0.0.0.0/0"], &["10.0.0.0/16", "2.3", "::/0"]);
        check("http://[fd00::1]/b", &["fd00::/8", "[fd00::1]", "::/0"], &["fd00::2", "fd00::/x"]);
        check("http://localhost/b", &[""], &[]);
    }

    #[test]
    fn an_unusable_proxy_does_not_hide_the_next_one() {
        let variables = [("ALL_PROXY", "socks5://socks.test"), ("HTTPS_PROXY", ""), ("HTTP_PROXY", "http://web.test")];
        assert_eq!(proxy("https://s3.test", &variables).as_deref(), Some("web.test"));
        assert_eq!(proxy("https://s3.test", &variables[..2]), None);
    }
}
