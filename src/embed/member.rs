//! A member of the cluster.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use fyrd_core::addr::RawAddr;
use fyrd_core::serf::{self, MemberStatus, Tags};
use serde::ser::{Serialize, SerializeStruct, Serializer};

use fyrd_runtime::members::owner::Candidate;

/// A point-in-time view of a cluster member. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Member(Arc<serf::Member>);

impl Member {
    /// Creates a member for use in your tests.
    pub fn new(name: impl Into<String>, address: SocketAddr, status: MemberStatus, tags: Tags) -> Member {
        Member(Arc::new(serf::Member {
            name: name.into().into(),
            addr: RawAddr::from(address.ip()),
            port: address.port(),
            tags,
            status,
            protocol: [0; 3],
            delegate: [0; 3],
        }))
    }

    /// The member's name, which is unique in the cluster.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The member's gossip address. Use a tag to publish the port of a service.
    pub fn address(&self) -> SocketAddr {
        self.0.addr.socket(self.0.port)
    }

    /// The member's status.
    pub fn status(&self) -> MemberStatus {
        self.0.status
    }

    /// The value of the tag with this key, if the member has it.
    pub fn tag(&self, key: &str) -> Option<&str> {
        self.0.tags.get(key).map(String::as_str)
    }

    /// All tags of the member.
    pub fn tags(&self) -> &Tags {
        &self.0.tags
    }

    pub(super) fn candidate(&self) -> Candidate<'_> {
        (&*self.0).into()
    }
}

/// The keys are those of `fyrd members -format=json`.
impl Serialize for Member {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("Member", 4)?;
        fields.serialize_field("name", self.name())?;
        fields.serialize_field("addr", &self.address().to_string())?;
        fields.serialize_field("tags", self.tags())?;
        fields.serialize_field("status", self.status().as_str())?;
        fields.end()
    }
}

impl From<Arc<serf::Member>> for Member {
    fn from(member: Arc<serf::Member>) -> Member {
        Member(member)
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("name", &self.name())
            .field("address", &self.address())
            .field("status", &self.status())
            .field("tags", self.tags())
            .finish()
    }
}
