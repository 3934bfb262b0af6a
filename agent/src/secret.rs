//! Keys and tokens in memory.

use std::fmt;

use zeroize::Zeroizing;

/// A string that is erased from memory when dropped, and hidden from Debug.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Wraps a secret string.
    pub fn new(text: String) -> Self {
        Secret(Zeroizing::new(text))
    }

    /// The secret text. Do not log it or show it in errors.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// True if the text is empty, which means that there is no secret.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "none" } else { "***" })
    }
}
