//! `jabiru restore`: the text of its result. `store::restore` does the rest.

use std::fs::File;
use std::path::PathBuf;

use jabiru_session_manager::accounts;
use jabiru_store::backup::BackupError;
use jabiru_store::restore::{RestoreOptions, RestoreSummary};
use jabiru_util::shell::shell_word;

use crate::Admin;

/// Maximum number of accounts that the result names. Further ones are counted, and named in the
/// log.
const NAMED_MAX: usize = 100;

/// Restores a backup, and returns the text for the operator.
///
/// # Errors
/// [`BackupError`].
pub(super) async fn restore(
    admin: &Admin,
    (path, file): (PathBuf, Option<File>),
    options: RestoreOptions,
) -> Result<String, BackupError> {
    Ok(restored_text(&admin.durable.restore(path, file, options, accounts::compare_rows).await?))
}

fn restored_text(summary: &RestoreSummary) -> String {
    let mut text = format!(
        "{} restored, {} left as they are",
        row_count_text(summary.restored),
        row_count_text(summary.kept)
    );
    let removed =
        (summary.removed > 0).then(|| format!("{} removed since", row_count_text(summary.removed)));
    let outdated = summary.left_out.iter().map(|(what, count)| format!("{what} ({count})"));
    let left_out: Vec<String> = removed.into_iter().chain(outdated).collect();
    if !left_out.is_empty() {
        text.push_str(&format!("; left out: {}; --all brings them back", left_out.join(", ")));
    }
    if let Some(first) = summary.other_holders.first() {
        let named: Vec<&str> =
            summary.other_holders.iter().take(NAMED_MAX).map(String::as_str).collect();
        let more = match summary.other_holders.len() - named.len() {
            0 => String::new(),
            count => format!(" and {count} more, which the log names"),
        };
        let command = format!("jabiru restore --account {} FILE", shell_word(first));
        text.push_str(&format!(
            "\nleft out, because the name belongs to another account than in the backup: {}{more}\n\
             if it is the same person, `{command}` brings the data back",
            named.join(", "),
        ));
    }
    text
}

/// A number of rows, as text.
pub(super) fn row_count_text(count: u64) -> String {
    match count {
        1 => "1 row".into(),
        count => format!("{count} rows"),
    }
}
