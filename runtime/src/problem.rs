//! Errors for users. The message often matches Serf's, because scripts search for it, so advice is kept separately.

use std::fmt;

use fyrd_keys::KeyError;
use fyrd_keys::file::KeyringFileError;

/// An error message for a user. It has no accessor, so that no code branches on its wording. Errors that code must
/// distinguish are enums.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    text: String,
    causes: Vec<String>,
    advice: Option<String>,
}

/// An error that can become a [`Problem`].
pub trait Advice: fmt::Display {
    /// Advice for the user, if there is any and the error text does not contain it.
    fn advice(&self) -> Option<&'static str> {
        None
    }
}

impl Problem {
    /// Puts the context before the text: `context: text`.
    pub fn about(self, context: impl fmt::Display) -> Problem {
        Problem {
            text: format!("{context}: {}", self.text),
            ..self
        }
    }

    /// Adds lines that say where and why the problem occurred.
    pub fn with_causes(self, causes: impl IntoIterator<Item = String>) -> Problem {
        Problem {
            causes: self.causes.into_iter().chain(causes).collect(),
            ..self
        }
    }

    /// The lines that say where and why the problem occurred.
    pub fn causes(&self) -> &[String] {
        &self.causes
    }

    /// Adds advice for the user.
    pub fn with_advice(self, advice: impl Into<String>) -> Problem {
        Problem {
            advice: Some(advice.into()),
            ..self
        }
    }

    /// The advice for the user, if there is any.
    pub fn advice(&self) -> Option<&str> {
        self.advice.as_deref()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Problem {}

impl<E: Advice> From<E> for Problem {
    fn from(error: E) -> Problem {
        Problem {
            text: error.to_string(),
            causes: Vec::new(),
            advice: error.advice().map(str::to_owned),
        }
    }
}

impl From<String> for Problem {
    fn from(text: String) -> Problem {
        Problem {
            text,
            ..Problem::default()
        }
    }
}

impl From<&str> for Problem {
    fn from(text: &str) -> Problem {
        text.to_owned().into()
    }
}

/// Advice about the form of a key.
pub const KEY_FORMAT_ADVICE: &str = "A key is 16, 24 or 32 bytes in base64. 'fyrd keys export' on a member \
    prints an existing cluster's key; 'fyrd keygen' creates one for a new cluster.";

impl Advice for KeyError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            KeyError::IllegalBase64 { .. } | KeyError::AesSize | KeyError::CipherSize { .. } => {
                Some(KEY_FORMAT_ADVICE)
            }
            KeyError::UnknownPrefix => None,
        }
    }
}

impl Advice for KeyringFileError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            KeyringFileError::KeyText { source, .. } | KeyringFileError::KeySize { source, .. } => {
                source.advice()
            }
            _ => None,
        }
    }
}
