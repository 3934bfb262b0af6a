//! The internal tags that the node adds to the user's, such as those that mark it as a gateway.
//!
//! See [`crate::node`] for the terms *gateway* and *guest*.

use tracing::warn;

use super::Node;
use crate::serf::{Tags, tags};
use crate::time::Time;

impl Node {
    /// Encodes this node's metadata: the user's tags, the internal ones, and the install ID if there is room left.
    pub(super) fn encode_tags(&self, tags: &Tags) -> Result<Vec<u8>, String> {
        let mut meta = self.encode_with_internal_tags(tags)?;
        if let Some(id) = self.serf.config().install_id {
            id.append_to(&mut meta);
        }
        Ok(meta)
    }

    /// Encodes the user's tags together with the internal ones. The internal ones are omitted if they do not
    /// fit.
    fn encode_with_internal_tags(&self, tags: &Tags) -> Result<Vec<u8>, String> {
        let protocol = self.serf.config().protocol;
        let plain = tags::write(tags, protocol)?;
        if self.own_tags.is_empty() {
            return Ok(plain);
        }

        let own = self
            .own_tags
            .iter()
            .map(|(tag, value)| ((*tag).to_owned(), value.clone()));
        let all = tags.clone().into_iter().chain(own).collect();
        Ok(tags::write(&all, protocol).unwrap_or_else(|_| {
            for tag in self.own_tags.keys() {
                let effect = match *tag {
                    tags::GUEST => "other hosts may mistake the gateway's address for this host's own",
                    tags::INSIDE => "hosts in the same site will use this host's main advertise address",
                    _ => "hosts that need a gateway will not find this one",
                };
                warn!(target: "serf", "No room for the tag {tag} within the size limit for tags: {effect}");
            }
            plain
        }))
    }

    /// Sets an internal tag, and announces it to the cluster.
    pub(super) fn set_internal_tag(&mut self, now: Time, tag: &'static str, value: String) {
        self.own_tags.insert(tag, value);
        self.announce_own_tags(now);
    }

    pub(super) fn announce_own_tags(&mut self, now: Time) {
        let token = self.next_token();
        if let Ok(meta) = self.encode_tags(&self.tags) {
            self.swim
                .set_meta(&mut self.shared.at(now, &mut self.serf), meta, token);
        }
    }
}
