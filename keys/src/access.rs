//! Windows access control lists (ACLs) for files that contain keys.

use std::io;
use std::path::Path;

use windows_permissions::constants::{AceFlags, AceType, SeObjectType, SecurityInformation};
use windows_permissions::{Acl, LocalBox, SecurityDescriptor, utilities, wrappers};

/// What every local user may do with a file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserAccess {
    /// They can read the file, or list the directory.
    pub can_read: bool,
    /// They can change or delete it, or add files to the directory.
    pub can_write: bool,
}

/// Restricts a file to the user of this process, SYSTEM and the administrators, whatever the directory grants.
/// Administrators could take ownership of the file anyway, and need to read what a service has written.
pub fn owner_only(file: &Path) -> io::Result<()> {
    let user = utilities::current_process_sid()?;
    set_acl(file, &format!("D:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;FA;;;{user})"))
}

/// Restricts a directory to SYSTEM and the administrators. Use it for the configuration of a service, which can hold
/// keys and names the programs that the service runs.
pub fn administrators_only(directory: &Path) -> io::Result<()> {
    set_acl(directory, "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)")
}

/// Whether a file or directory is owned by the administrators, SYSTEM, or the user of this process.
pub fn is_trusted(path: &Path) -> io::Result<bool> {
    let user = utilities::current_process_sid()?.to_string();
    Ok(owner(path)?.is_some_and(|owner| [ADMINISTRATORS, SYSTEM, &user].contains(&owner.as_str())))
}

#[doc(hidden)]
pub fn have_same_owner(one: &Path, other: &Path) -> io::Result<bool> {
    Ok(owner(one)? == owner(other)?)
}

/// What ordinary users may do with a file or directory.
pub fn user_access(path: &Path) -> io::Result<UserAccess> {
    Ok(access_of_users(&*security_descriptor(path)?))
}

/// The SIDs of all accounts that own or can change a file or directory, except for those that control the host anyway.
#[doc(hidden)]
pub fn other_writers(path: &Path) -> io::Result<Vec<String>> {
    Ok(writers(&*security_descriptor(path)?))
}

/// Gives a new file the access list of the file that it replaces.
pub(crate) fn copy_list(from: &Path, to: &Path) -> io::Result<()> {
    let old = security_descriptor(from)?;
    let what = if old.as_sddl()?.to_string_lossy().contains("D:P") {
        SecurityInformation::Dacl | SecurityInformation::ProtectedDacl
    } else {
        SecurityInformation::Dacl
    };
    acl_of(&old).map_or(Ok(()), |list| {
        let to = to.as_os_str();
        let kind = SeObjectType::SE_FILE_OBJECT;
        wrappers::SetNamedSecurityInfo(to, kind, what, None, None, Some(list), None)
    })
}

fn owner(path: &Path) -> io::Result<Option<String>> {
    Ok(security_descriptor(path)?.owner().map(ToString::to_string))
}

fn security_descriptor(path: &Path) -> io::Result<LocalBox<SecurityDescriptor>> {
    let what = SecurityInformation::Owner | SecurityInformation::Dacl;
    wrappers::GetNamedSecurityInfo(path.as_os_str(), SeObjectType::SE_FILE_OBJECT, what)
}

/// The access list; `None` if everyone has all permissions, as on FAT. The library panics on such a null list.
fn acl_of(descriptor: &SecurityDescriptor) -> Option<&Acl> {
    let sddl = descriptor.as_sddl().ok()?;
    (!sddl.to_string_lossy().contains("NO_ACCESS_CONTROL")).then(|| descriptor.dacl())?
}

/// The SIDs that have one of these permissions. Deny entries are ignored, so the result errs towards a warning.
fn sids_with_permission(descriptor: &SecurityDescriptor, permissions: u32) -> Vec<String> {
    let Some(list) = acl_of(descriptor) else {
        return vec![EVERYONE.to_owned()];
    };
    (0..list.len())
        .filter_map(|index| list.get_ace(index))
        .filter(|entry| entry.ace_type() == AceType::ACCESS_ALLOWED_ACE_TYPE)
        .filter(|entry| {
            !entry.flags().contains(AceFlags::InheritOnly) && entry.mask().bits() & permissions != 0
        })
        .filter_map(|entry| entry.sid().map(ToString::to_string))
        .collect()
}

fn access_of_users(descriptor: &SecurityDescriptor) -> UserAccess {
    let is_users = |sid: &String| USER_GROUPS.contains(&sid.as_str()) || sid.ends_with(DOMAIN_USERS);
    let [can_read, can_write] =
        [READ, WRITE].map(|wanted| sids_with_permission(descriptor, wanted).iter().any(is_users));
    UserAccess { can_read, can_write }
}

/// The unprivileged SIDs with write access. They include the owner, who can always change the ACL.
fn writers(descriptor: &SecurityDescriptor) -> Vec<String> {
    let mut all = sids_with_permission(descriptor, WRITE);
    all.extend(descriptor.owner().map(ToString::to_string));
    all.retain(|sid| ![SYSTEM, ADMINISTRATORS, TRUSTED_INSTALLER, OWNER_RIGHTS].contains(&sid.as_str()));
    all.sort();
    all.dedup();
    all
}

/// Replaces the access list of a file. The file inherits nothing from its directory any more.
fn set_acl(path: &Path, list: &str) -> io::Result<()> {
    let descriptor: LocalBox<SecurityDescriptor> = list.parse()?;
    wrappers::SetNamedSecurityInfo(
        path.as_os_str(),
        SeObjectType::SE_FILE_OBJECT,
        SecurityInformation::Dacl | SecurityInformation::ProtectedDacl,
        None,
        None,
        descriptor.dacl(),
        None,
    )
}

const SYSTEM: &str = "S-1-5-18";
const ADMINISTRATORS: &str = "S-1-5-32-544";
const TRUSTED_INSTALLER: &str = "S-1-5-80-956008885-3418522649-1831038044-1853292631-2271478464";
/// Stands for the owner, whoever that is.
const OWNER_RIGHTS: &str = "S-1-3-4";
const EVERYONE: &str = "S-1-1-0";

/// Everyone, Authenticated Users, Users, Interactive and Guests. The SID of Domain Users begins with that of its
/// domain.
const USER_GROUPS: [&str; 5] = [EVERYONE, "S-1-5-11", "S-1-5-32-545", "S-1-5-4", "S-1-5-32-546"];
const DOMAIN_USERS: &str = "-513";

const READ: u32 = 0x1 | 0x1000_0000 | 0x8000_0000;

/// Write data, append, delete a child, delete, change the list, take ownership; and the generic forms.
const WRITE: u32 = 0x2 | 0x4 | 0x40 | 0x1_0000 | 0x4_0000 | 0x8_0000 | 0x1000_0000 | 0x4000_0000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Detects Wine, which maps the Unix root to drive Z.
    fn is_wine() -> bool {
        Path::new(r"Z:\proc\self").exists()
    }

    #[test]
    fn write_and_user_access_are_derived_from_the_owner_and_acl() {
        const USER: &str = "S-1-5-21-1-2-3-1001";
        let users = "S-1-5-32-545";
        let signed_in = "S-1-5-11";
        let program_files =
            format!("O:BAD:AI(A;ID;FA;;;{TRUSTED_INSTALLER})(A;ID;FA;;;BA)(A;ID;0x1200a9;;;BU)");
        let downloads = format!("O:{USER}D:(A;ID;FA;;;SY)(A;ID;FA;;;BA)(A;ID;FA;;;{USER})");
        let program_data = "O:BAD:AI(A;OICIIOID;GA;;;CO)(A;OICIID;0x1200a9;;;BU)(A;CIID;0x116;;;BU)";
        let domain_users = "S-1-5-21-1-2-3-513";

        for (sddl, can_read, can_write, others) in [
            ("O:SYD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)", false, false, None),
            (&program_files, true, false, None),
            (&downloads, false, false, Some(USER)),
            (&format!("O:{USER}D:P(A;;FA;;;BA)"), false, false, Some(USER)),
            (&format!("O:BAD:P(A;;0x40000;;;{USER})"), false, false, Some(USER)),
            (program_data, true, true, Some(users)),
            ("O:BAD:AI(A;ID;0x1301bf;;;AU)", true, true, Some(signed_in)),
            (
                &format!("O:BAD:(A;;GA;;;{domain_users})"),
                true,
                true,
                Some(domain_users),
            ),
            ("O:BAD:(A;OICIIO;GA;;;AU)", false, false, None),
            ("O:BAD:(D;;FA;;;WD)", false, false, None),
            ("O:BA", true, true, Some(EVERYONE)),
        ] {
            let descriptor: LocalBox<SecurityDescriptor> = sddl.parse().unwrap();
            assert_eq!(
                access_of_users(&descriptor),
                UserAccess { can_read, can_write },
                "{sddl}"
            );
            assert_eq!(writers(&descriptor), Vec::from_iter(others), "{sddl}");
        }

        // wine does not know a null list.
        if !is_wine() {
            let descriptor: LocalBox<SecurityDescriptor> = "O:BAD:NO_ACCESS_CONTROL".parse().unwrap();
            assert_eq!(writers(&descriptor), [EVERYONE]);
        }
    }

    #[test]
    fn a_replaced_file_keeps_its_acl_and_has_no_verbatim_path() {
        use crate::replace::{Access, stage};

        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("output");
        std::fs::write(&file, "x").unwrap();
        let user = utilities::current_process_sid().unwrap();

        for (others, is_open) in [("", false), ("(A;;FA;;;WD)", true)] {
            set_acl(&file, &format!("D:P(A;;FA;;;{user}){others}")).unwrap();
            let before = user_access(&file).unwrap();
            assert_eq!(before.can_write, is_open);
            // wine lets everyone read in any case.
            assert!(before.can_read == is_open || is_wine());
            let staged = stage(&file, Access::Kept, |_| Ok(())).unwrap();
            assert!(!staged.path().to_string_lossy().starts_with(r"\\?\"));
            staged.commit().unwrap();
            assert_eq!(user_access(&file).unwrap(), before);
        }
    }

    #[test]
    fn owner_only_replaces_the_acl() {
        let directory = tempfile::Builder::new().prefix("a b ").tempdir().unwrap();
        let file = directory.path().join("keyring file.json");
        std::fs::write(&file, "x").unwrap();
        let user = utilities::current_process_sid().unwrap().to_string();

        owner_only(&file).unwrap();

        // SDDL has aliases for some users, such as LA for the built-in Administrator, so this compares SIDs.
        let found = security_descriptor(&file).unwrap();
        let readers = sids_with_permission(&found, READ);
        let sddl = found.as_sddl().unwrap();
        let is_exact = readers == [SYSTEM, ADMINISTRATORS, &user] && sddl.to_string_lossy().contains("D:P");
        // Wine maps ACLs to Unix modes, and keeps only the owner's entry.
        assert!(is_exact || (is_wine() && readers.contains(&user)), "{sddl:?}");

        std::fs::write(&file, "y").unwrap();
        assert!(is_trusted(&file).unwrap());
        let missing = owner_only(&directory.path().join("missing")).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }
}
