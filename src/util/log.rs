//! Macros for log lines. They are those of `tracing`, with the module's path in the crate `jabiru`
//! as the target: operators filter by `jabiru::router`, whichever crate has the code.

#[doc(hidden)]
pub use tracing;
pub use tracing::{Id, Instrument, field};

/// A module's path in the crate `jabiru`, followed by zeros: `jabiru_router::presence` becomes
/// `jabiru::router::presence`. `N` is greater than the length of `path`.
#[doc(hidden)]
pub const fn public_path<const N: usize>(path: &str) -> [u8; N] {
    const SEPARATOR: usize = "jabiru".len();
    let (path, mut public) = (path.as_bytes(), [0; N]);
    let (mut from, mut to) = (0, 0);
    while from < path.len() {
        if from == SEPARATOR && path[from] == b'_' {
            (public[to], public[to + 1]) = (b':', b':');
            to += 2;
        } else {
            public[to] = path[from];
            to += 1;
        }
        from += 1;
    }
    public
}

/// The result of [`public_path`] as text.
#[doc(hidden)]
pub const fn as_text(path: &[u8]) -> &str {
    let ([path @ .., 0] | path) = path;
    match str::from_utf8(path) {
        Ok(text) => text,
        Err(_) => panic!("a module's path is text"),
    }
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_with {
    ($macro:ident, target: $($arguments:tt)+) => {
        $crate::log::tracing::$macro!(target: $($arguments)+)
    };
    ($macro:ident, $($arguments:tt)+) => {{
        const PATH: [u8; module_path!().len() + 1] = $crate::log::public_path(module_path!());
        const PUBLIC_PATH: &str = $crate::log::as_text(&PATH);
        $crate::log::tracing::$macro!(target: PUBLIC_PATH, $($arguments)+)
    }};
}

/// As [`tracing::trace!`].
#[macro_export]
macro_rules! trace {
    ($($arguments:tt)+) => { $crate::log_with!(trace, $($arguments)+) };
}

/// As [`tracing::debug!`].
#[macro_export]
macro_rules! debug {
    ($($arguments:tt)+) => { $crate::log_with!(debug, $($arguments)+) };
}

/// As [`tracing::info!`].
#[macro_export]
macro_rules! info {
    ($($arguments:tt)+) => { $crate::log_with!(info, $($arguments)+) };
}

/// As [`tracing::warn!`].
#[macro_export]
macro_rules! warn {
    ($($arguments:tt)+) => { $crate::log_with!(warn, $($arguments)+) };
}

/// As [`tracing::error!`].
#[macro_export]
macro_rules! error {
    ($($arguments:tt)+) => { $crate::log_with!(error, $($arguments)+) };
}

/// As [`tracing::debug_span!`].
#[macro_export]
macro_rules! debug_span {
    ($($arguments:tt)+) => { $crate::log_with!(debug_span, $($arguments)+) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_paths_in_the_crate_jabiru() {
        assert_eq!(
            as_text(&public_path::<25>("jabiru_session_manager::")),
            "jabiru::session_manager::"
        );
        assert_eq!(as_text(&public_path::<15>("jabiru::server")), "jabiru::server");
        assert_eq!(as_text(&public_path::<7>("jabiru")), "jabiru");
    }
}
