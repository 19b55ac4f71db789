//! Outcomes of ad-hoc commands, as users see them.

use jabiru_xml::element::Element;

use crate::ad_hoc_commands::form::FormValues;

/// Result of an ad-hoc command.
#[derive(Debug, Default)]
pub struct AdHocOutcome {
    /// A form with the data that the command returns. It is `None` if the command returns only a
    /// note.
    pub form: Option<Element>,
    /// Text that the client shows to the user; may be empty.
    pub note: String,
    /// Whether the command succeeded.
    pub note_type: NoteType,
    /// The progress of a command that has done only part of its work, as form values. If the user
    /// chooses to continue, the command runs again with these values. `None` if the command has
    /// finished.
    pub next_values: Option<FormValues>,
}

/// Whether a command succeeded; determines the type of its note (XEP-0050 §4.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NoteType {
    /// The command succeeded completely.
    #[default]
    Info,
    /// The command succeeded in part.
    Warn,
    /// The command failed.
    Error,
}

impl AdHocOutcome {
    /// Creates the outcome of a command that failed. The failure is reported as a note rather than
    /// a stanza error, because the request itself was valid and some clients do not show errors.
    pub(super) fn failed(note: impl Into<String>) -> Self {
        Self { note: note.into(), note_type: NoteType::Error, ..Self::default() }
    }
}

impl NoteType {
    /// Value of the note's `type` attribute.
    pub fn word(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}
