//! Maps ejabberd's options `moderated` and `members_by_default` to Jabiru's setting `is_moderated`. In
//! ejabberd, newcomers lack voice only if `moderated` is on and `members_by_default` is off, so only this
//! combination is a moderated room here. Scripts set the options one at a time, so an unmoderated room
//! remembers which of the other three combinations it has.

/// The name under which an operator sets ejabberd's option `moderated`.
pub const MODERATED: &str = "moderated";
/// The name under which an operator sets ejabberd's option `members_by_default`.
pub const MEMBERS_BY_DEFAULT: &str = "members_by_default";
/// The option that stores a [`VoiceReason`].
pub(crate) const VOICE_REASON: &str = "{urn:jabiru:muc}voice";

/// Why newcomers have voice in a room that is not moderated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VoiceReason {
    /// Both `moderated` and `members_by_default` are on, as they are in a new room of ejabberd.
    #[default]
    MembersByDefault,
    /// Both are off.
    Unmoderated,
    /// `moderated` is off, and `members_by_default` on.
    Both,
}

impl VoiceReason {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::MembersByDefault => "",
            Self::Unmoderated => "unmoderated",
            Self::Both => "both",
        }
    }

    pub(crate) fn read(word: &str) -> Option<Self> {
        let all = [Self::MembersByDefault, Self::Unmoderated, Self::Both];
        all.into_iter().find(|reason| reason.word() == word)
    }

    /// Translates `is_moderated` and this reason back into ejabberd's two options.
    pub(crate) fn options(self, is_moderated: bool) -> [(&'static str, bool); 2] {
        [
            (MODERATED, is_moderated || self == Self::MembersByDefault),
            (MEMBERS_BY_DEFAULT, !is_moderated && self != Self::Unmoderated),
        ]
    }

    /// If an operator's `fields` contain one of ejabberd's two options, adds the equivalent fields of Jabiru.
    pub(crate) fn resolve(self, is_moderated: bool, fields: &mut Vec<(String, String)>) {
        let given = |name| fields.iter().find(|(own, _)| own == name).map(|(_, is)| is == "true");
        if given(MODERATED).or(given(MEMBERS_BY_DEFAULT)).is_none() {
            return;
        }
        let reason = match self.options(is_moderated).map(|(name, is)| given(name).unwrap_or(is)) {
            [true, false] => None,
            [true, true] => Some(Self::MembersByDefault),
            [false, false] => Some(Self::Unmoderated),
            [false, true] => Some(Self::Both),
        };
        fields.push(("muc#roomconfig_moderatedroom".into(), reason.is_none().to_string()));
        fields.push((VOICE_REASON.into(), reason.unwrap_or_default().word().into()));
    }
}
