//! The apps that the web page of an invitation recommends. The list is short and has only
//! maintained apps. Each link leads to the web page of the app's developers.

/// Operating system of a browser.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// Android phones and tablets.
    Android,
    /// iPhones and iPads.
    Ios,
    /// Apple computers.
    Mac,
    /// Windows.
    Windows,
    /// Linux and other desktop systems.
    Linux,
}

/// An XMPP client that the page recommends.
#[derive(Debug, Clone, Copy)]
pub struct App {
    /// The app's name, as the page shows it.
    pub name: &'static str,
    /// The web page of the app's developers.
    pub url: &'static str,
    /// Whether the app can create an account with an invitation (XEP-0445).
    pub takes_invitations: bool,
}

impl System {
    /// All systems, in the order in which the page lists them.
    pub const ALL: [Self; 5] = [Self::Android, Self::Ios, Self::Mac, Self::Windows, Self::Linux];

    /// Detects the operating system from a browser's `User-Agent` header. Returns `None` for an
    /// unknown operating system.
    pub fn of(user_agent: &str) -> Option<Self> {
        let has = |word| user_agent.contains(word);
        // the first match counts: Android browsers also name Linux, and an iPad may call itself a
        // Macintosh, but with `Mobile/`
        let all = [
            (Self::Android, has("Android")),
            (Self::Ios, has("iPhone") || has("iPad") || has("Macintosh") && has("Mobile/")),
            (Self::Mac, has("Macintosh")),
            (Self::Windows, has("Windows")),
            (Self::Linux, has("Linux") || has("BSD") || has("CrOS")),
        ];
        all.into_iter().find_map(|(system, matches)| matches.then_some(system))
    }

    /// The system's name, as the page shows it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Android => "Android",
            Self::Ios => "iPhone and iPad",
            Self::Mac => "Mac",
            Self::Windows => "Windows",
            Self::Linux => "Linux",
        }
    }

    /// Whether any recommended app for this operating system can create an account with an
    /// invitation.
    pub fn takes_invitations(self) -> bool {
        self.apps().iter().any(|app| app.takes_invitations)
    }

    /// The apps for this system, in order of preference.
    pub fn apps(self) -> &'static [App] {
        const CONVERSATIONS: App = app("Conversations", "https://conversations.im/", true);
        const CHEOGRAM: App = app("Cheogram", "https://cheogram.com/", true);
        const MONAL: App = app("Monal", "https://monal-im.org/", true);
        const SISKIN: App = app("Siskin IM", "https://siskin.im/", true);
        const GAJIM: App = app("Gajim", "https://gajim.org/", false);
        const DINO: App = app("Dino", "https://dino.im/", false);
        match self {
            Self::Android => &[CONVERSATIONS, CHEOGRAM],
            Self::Ios => &[MONAL, SISKIN],
            Self::Mac => &[MONAL, GAJIM],
            Self::Windows => &[GAJIM],
            Self::Linux => &[DINO, GAJIM],
        }
    }
}

const fn app(name: &'static str, url: &'static str, takes_invitations: bool) -> App {
    App { name, url, takes_invitations }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_is_read_from_the_user_agent() {
        for (agent, system) in [
            ("Mozilla/5.0 (Linux; Android 15; Pixel 9) AppleWebKit/537.36", Some(System::Android)),
            ("Mozilla/5.0 (iPhone; CPU iPhone OS 18_0 like Mac OS X)", Some(System::Ios)),
            ("Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15) Mobile/15E148", Some(System::Ios)),
            ("Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7)", Some(System::Mac)),
            ("Mozilla/5.0 (Windows NT 10.0; Win64; x64)", Some(System::Windows)),
            ("Mozilla/5.0 (X11; Linux x86_64; rv:140.0)", Some(System::Linux)),
            ("curl/8.5.0", None),
        ] {
            assert_eq!(System::of(agent), system, "{agent}");
        }
    }
}
