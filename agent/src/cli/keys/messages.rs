//! The messages that key commands share. The lines that frame each operation are the same as Serf's, because scripts
//! match them.

/// The messages that the command prints at the start of a key operation, on success and on failure.
#[derive(Clone, Copy, Debug)]
pub(super) struct OperationMessages {
    pub start: &'static str,
    pub success: &'static str,
    pub failure: &'static str,
    /// Advice on stderr after the names of the members that have missed the operation. Serf has none.
    pub if_missed: Option<&'static str>,
}

pub(super) const INSTALL_MESSAGES: OperationMessages = OperationMessages {
    start: "Installing key on all members...",
    success: "Successfully installed key!",
    failure: "Error installing key",
    if_missed: None,
};

pub(super) const USE_MESSAGES: OperationMessages = OperationMessages {
    start: "Changing primary key on all members...",
    success: "Successfully changed primary key!",
    failure: "Error changing primary key",
    if_missed: None,
};

pub(super) const REMOVE_MESSAGES: OperationMessages = OperationMessages {
    start: "Removing key on all members...",
    success: "Successfully removed key!",
    failure: "Error removing key",
    if_missed: Some(
        "Fyrd drops the removed key within minutes of its return. For Serf and older versions, repeat this command then.",
    ),
};

pub(super) const LIST_MESSAGES: OperationMessages = OperationMessages {
    start: "Asking all members for installed keys...",
    success: "Keys gathered, listing cluster keys...",
    failure: "Failed to gather member keys",
    if_missed: None,
};
