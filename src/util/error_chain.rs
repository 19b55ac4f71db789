//! The text of an error with its causes, for logs and operators.

/// An error and its causes in one line. A cause whose text is already part of the line is left out.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |line, cause| {
        let cause = cause.to_string();
        if line.contains(&cause) { line } else { format!("{line}: {cause}") }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Failure {
        text: &'static str,
        source: Option<Box<Self>>,
    }

    #[test]
    fn each_cause_is_named_once() {
        let texts = ["no such file", "cannot read: no such file", "no roots"];
        let chain =
            texts.into_iter().fold(None, |source, text| Some(Box::new(Failure { text, source })));
        let chain = chain.expect("three errors");
        assert_eq!(error_chain(&*chain), "no roots: cannot read: no such file");
    }
}
