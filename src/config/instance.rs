//! Lets several nodes on one machine share a configuration: `--port-offset` and `--data-dir`.

use std::path::{Path, PathBuf};

use jabiru_host::fs;

use crate::config::source::ConfigError;
use crate::config::{Config, listeners};

/// What sets a node apart from others with the same configuration. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub struct Instance {
    /// Start or reach a further node on this machine. Its ports are higher by N, and its data
    /// directory, which has its control socket, ends with -N.
    #[arg(long, global = true, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub port_offset: u16,
    /// Start or reach the node that has its data and its control socket in this folder.
    #[arg(long, global = true, value_name = "FOLDER")]
    pub data_dir: Option<PathBuf>,
}

impl Instance {
    /// Gives the node its own ports and data directory. The control socket moves into that
    /// directory, unless `keeps_socket` is set.
    pub(super) fn apply(
        &self,
        config: &mut Config,
        keeps_socket: bool,
    ) -> Result<(), Vec<ConfigError>> {
        let offset = self.port_offset;
        config.server.data_dir = match &self.data_dir {
            Some(folder) => folder.clone(),
            None if offset == 0 => return Ok(()),
            None => sibling(&config.server.data_dir, offset),
        };
        if !keeps_socket {
            let name = config.admin.socket.file_name().unwrap_or_default();
            config.admin.socket = config.server.data_dir.join(name);
        }
        let to_error = |(key, message): (&str, String)| ConfigError {
            source_name: format!("--port-offset {offset}"),
            line: None,
            key: Some(key.to_owned()),
            message,
        };
        let faults = listeners::shift_ports(config, offset);
        if faults.is_empty() { Ok(()) } else { Err(faults.into_iter().map(to_error).collect()) }
    }
}

/// `data-100` for `data`. It is not within `folder`, which an operator may empty to replace a node.
fn sibling(folder: &Path, offset: u16) -> PathBuf {
    // `.` has no name of its own
    let folder = fs::absolute(folder).unwrap_or_else(|_| folder.to_owned());
    let mut name = folder.file_name().unwrap_or("data".as_ref()).to_owned();
    name.push(format!("-{offset}"));
    folder.with_file_name(name)
}
