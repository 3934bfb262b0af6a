//! Looks up Unix users and groups. A lookup can block, because the database may be on the network.

use nix::unistd::{Group, User};

/// The ID of the user root, and of its group.
pub const ROOT_ID: u32 = 0;

/// The name of a user, or the ID if it has none.
pub fn user_name(uid: u32) -> String {
    user(uid).map_or_else(|| uid.to_string(), |user| user.name)
}

/// The ID of the user with this name, if there is one.
pub fn user_id(name: &str) -> Option<u32> {
    Some(User::from_name(name).ok()??.uid.as_raw())
}

/// The name of a group, or the ID if it has none.
pub fn group_name(gid: u32) -> String {
    group(gid).map_or_else(|| gid.to_string(), |group| group.name)
}

/// Whether this is the user's primary group or a supplementary one. False for an unknown user.
pub fn is_in_group(uid: u32, gid: u32) -> bool {
    let Some(user) = user(uid) else {
        return false;
    };
    user.gid.as_raw() == gid || group(gid).is_some_and(|group| group.mem.contains(&user.name))
}

fn user(uid: u32) -> Option<User> {
    User::from_uid(uid.into()).ok()?
}

fn group(gid: u32) -> Option<Group> {
    Group::from_gid(gid.into()).ok()?
}
