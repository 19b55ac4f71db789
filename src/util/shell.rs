//! Quotes the values in commands that the server suggests to operators. Operators paste these
//! commands into a shell, and a stranger may have chosen the name in one.

use std::fmt::Display;

/// Returns `value` as one word of a command line, quoted if a shell could interpret it. The form
/// works in POSIX shells and in fish.
pub fn shell_word(value: impl Display) -> String {
    let text = value.to_string();
    let is_plain = |character: char| character.is_alphanumeric() || "/._-@:+,".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text;
    }
    // fish reads escapes within single quotes, so a backslash stands outside them
    let mut word = String::from('\'');
    for character in text.chars() {
        match character {
            '\'' | '\\' => word.extend(['\'', '\\', character, '\'']),
            _ => word.push(character),
        }
    }
    word + "'"
}

/// Like [`shell_word`], for the positional argument that ends a command. If the value looks like an
/// option, `--` precedes it.
pub fn shell_operand(value: impl Display) -> String {
    let text = value.to_string();
    let separator = if text.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_word(text))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_each_word_as_it_was() {
        let values =
            ["", "a b", "$(echo)@x", "`echo`", "it's", "a\\'b\\", "*", "~", "#a", "a;b|c", "{a,b}"];
        for value in values {
            let script = format!("printf '[%s]' {}", shell_word(value));
            let output = Command::new("sh").args(["-c", &script]).output().expect("a shell");
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("[{value}]"));
        }
    }

    #[test]
    fn usual_values_stay_as_they_are_and_none_becomes_an_option() {
        assert_eq!(shell_operand("jörg.b@im.example"), "jörg.b@im.example");
        assert_eq!(shell_operand("--set=a@im.example"), "-- '--set=a@im.example'");
    }
}
