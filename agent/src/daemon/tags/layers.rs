//! Where this node's tags come from: the configuration, and on top of it the tags file.

use std::collections::BTreeSet;

use tracing::warn;

use fyrd_core::serf::Tags;
use fyrd_runtime::members::reserved;

/// The sources of the tags. The methods also apply each change to `live`, the tags that the node advertises.
#[derive(Clone, Debug, Default)]
pub struct TagLayers {
    pub configured: Tags,
    /// The tags that were set at run time, and should be saved in the tags file. Empty without a tags file.
    pub run_time: Tags,
    /// The tags file as the agent last read or wrote it. Any difference on disk is an operator's edit.
    pub last_file_contents: Tags,
    /// True if the `drain` in `run_time` at the start is one that a command has begun.
    pub starts_with_command_drain: bool,
}

impl TagLayers {
    /// Applies the edits in the tags file, and returns the names of the edited tags. A tag that was removed from the
    /// file returns to its configured value.
    pub fn apply_file(&mut self, path: &str, file: Tags, live: &mut Tags) -> Vec<String> {
        let edited = changed_names(&self.last_file_contents, &file);
        for name in &edited {
            set_or_remove(&mut self.run_time, name, file.get(name));
            match reserved::error_if_reserved(name) {
                None => set_or_remove(live, name, file.get(name).or(self.configured.get(name))),
                Some(reason) if file.contains_key(name) => {
                    warn!(target: "agent", "The tag '{name}' in {path} is kept in the file, but not advertised: {reason}");
                }
                Some(_) => {}
            }
        }
        self.last_file_contents = file;
        edited.into_iter().collect()
    }

    /// Applies the changes in the configured tags. A tag that was removed from the configuration stays if a command has
    /// changed its value.
    pub fn apply_configured(&mut self, configured: &Tags, live: &mut Tags) {
        for name in &changed_names(&self.configured, configured) {
            match (self.run_time.get(name), configured.get(name)) {
                (Some(own), Some(value)) if own != value => {
                    warn!(target: "agent", "The tags file overrides the configured tag {name}={value} with '{own}'");
                }
                (Some(_), _) => {}
                (None, None) if live.get(name) != self.configured.get(name) => {}
                (None, value) => set_or_remove(live, name, value),
            }
        }
        self.configured.clone_from(configured);
    }
}

/// The names of the tags that were added, changed or removed.
pub fn changed_names(old: &Tags, new: &Tags) -> BTreeSet<String> {
    let names = old.keys().chain(new.keys());
    names
        .filter(|name| old.get(*name) != new.get(*name))
        .cloned()
        .collect()
}

/// Sets or removes a tag.
pub fn set_or_remove(tags: &mut Tags, name: &str, value: Option<&String>) {
    match value {
        Some(value) => tags.insert(name.to_owned(), value.clone()),
        None => tags.remove(name),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(text: &str) -> Tags {
        text.split_whitespace()
            .filter_map(|pair| pair.split_once('='))
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect()
    }

    #[test]
    fn a_reload_changes_only_tags_that_differ_in_the_configuration() {
        // The old configuration, the new one, the tags file, and the live tags before and after.
        #[rustfmt::skip]
        let table = [
            ("", "", "", "x=1", "x=1"),
            ("a=1", "a=1", "", "a=9", "a=9"),
            ("a=1", "a=1", "", "", ""),
            ("a=1", "a=2", "", "a=1", "a=2"),
            ("a=1", "a=2", "", "a=9", "a=2"),
            ("a=1", "a=1 b=1", "", "a=1", "a=1 b=1"),
            ("a=1 b=1", "b=1", "", "a=1 b=1 x=1", "b=1 x=1"),
            ("a=1", "", "", "a=9", "a=9"),
            ("a=1", "b=", "", "a=1", "b="),
            ("a=1", "a=2", "a=9", "a=9", "a=9"),
            ("a=1", "", "a=1", "a=1", "a=1"),
        ];

        for (old, new, file, before, after) in table {
            let mut layers = TagLayers {
                configured: tags(old),
                run_time: tags(file),
                last_file_contents: tags(file),
                ..TagLayers::default()
            };
            let mut live = tags(before);
            layers.apply_configured(&tags(new), &mut live);
            assert_eq!(live, tags(after), "{old} -> {new}, file {file}, live {before}");
        }
    }

    #[test]
    fn editing_the_tags_file_changes_only_the_edited_tags() {
        // The `drain` tag could not be saved to the file, and a command has deleted the configured tag
        // `gone`.
        let mut layers = TagLayers {
            configured: tags("role=web gone=1"),
            run_time: tags("role=db a=1 b=1 drain=disk"),
            last_file_contents: tags("role=db a=1 b=1"),
            ..TagLayers::default()
        };
        let mut live = tags("role=db a=1 b=1 drain=disk unready=web");
        layers.apply_file("tags.json", tags("a=2 c=3 unready=x fyrd-guest=x"), &mut live);
        assert_eq!(live, tags("role=web a=2 c=3 drain=disk unready=web"));
        assert_eq!(layers.run_time, tags("a=2 c=3 drain=disk unready=x fyrd-guest=x"));
    }
}
