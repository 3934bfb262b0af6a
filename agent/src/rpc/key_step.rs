//! Words the result of a single key step. The agent does that for its clients, and the CLI for a Serf agent.

use fyrd_core::rotation::{Doubt, Doubts, KeyChoice, Objection, SingleStep, StepReport, Verb};
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_core::serf::keyring::key_verdict;
use fyrd_keys::{Key, KeyError};
use fyrd_runtime::host_keys::is_fingerprint;

use super::server::key_response;
use super::types::StepResponse;

/// The reason to refuse a new primary key while hosts stay off.
pub const LEFT_MEMBERS_ERROR: &str = "members that have left would be locked out";

/// Parses a key, or the fingerprint of one.
pub fn parse_key_choice(text: &str) -> Result<KeyChoice, KeyError> {
    match u32::from_str_radix(text, 16) {
        Ok(number) if is_fingerprint(text) => Ok(KeyChoice::Fingerprint(number.into())),
        _ => Key::parse(text).map(KeyChoice::Key),
    }
}

pub fn describe_report(step: &SingleStep, result: StepReport) -> StepResponse {
    let mut warnings = Vec::new();
    if result.has_skipped_listing {
        warnings.push(
            "Warning: the members' keys were not checked, because listing so many can crash Serf 0.9.4. Remove old \
             keys with 'keys -remove=KEY'."
                .to_owned(),
        );
    }
    if result.has_removed_nothing {
        warnings.push(format!(
            "Warning: no member had the key {}, so nothing was removed. 'fyrd keys list' shows the keys that are \
             still valid.",
            step.key.fingerprint()
        ));
    }

    let mut response = StepResponse {
        error: key_verdict(&result.report).err().unwrap_or_default(),
        is_stored: result.is_stored_by_all(),
        rejoin: result.rejoin.map_or_default(|member| member.to_string()),
        answers: key_response(result.report, false),
        warnings,
        ..StepResponse::default()
    };
    set_risks(&mut response, result.unconfirmed);
    response
}

pub fn describe_objection(step: &SingleStep, objection: Objection) -> StepResponse {
    let key = step.key.fingerprint();
    let verb = step.verb.as_str();
    let unconfirmed = if step.verb == Verb::Use {
        format!("cannot confirm that every member has {key}; a member without it would be locked out")
    } else {
        format!(
            "cannot confirm that every member has a key other than {key}; a member without one would be locked out"
        )
    };

    let mut response = StepResponse {
        is_refused: true,
        ..StepResponse::default()
    };
    response.error = match objection {
        Objection::UnknownKey => {
            response.is_key_unknown = true;
            format!("no member has a key with fingerprint {key}")
        }
        Objection::LockedOut {
            reveals_key,
            unconfirmed,
        } => {
            set_risks(&mut response, unconfirmed);
            locked_out_error(step, reveals_key)
        }
        Objection::Unconfirmed(doubts) => {
            set_risks(&mut response, doubts);
            format!(
                "{unconfirmed}. Bring the missing members back and install the new key on all of them, remove them \
                 with 'force-leave', or pass -force to {verb} the key anyway"
            )
        }
        // Scripts that were written for Serf get the error line that the change itself would cause.
        Objection::Lacking { lacking, asked, .. } if step.options.is_serf_form && step.verb == Verb::Use => {
            response.warnings.push(format!(
                "Nothing was changed: {key} is missing on {lacking} of {asked} members, which would be locked out. \
                 Repeat 'keys -install', then this command, or pass -force to use the key anyway."
            ));
            format!("{lacking}/{asked} nodes reported failure")
        }
        Objection::Lacking {
            key,
            lacking,
            asked,
            is_uncertain,
        } => {
            let missing = key.map_or("of an unknown type".to_owned(), |key| {
                key.fingerprint().to_string()
            });
            response
                .risks
                .insert(format!("{lacking} of {asked} members lack key"), missing);
            if is_uncertain {
                format!(
                    "{unconfirmed}. Members have too many keys to list; pass -force to {verb} the key anyway"
                )
            } else {
                let advice = "A host may have joined after the new key was installed: repeat 'keys install'.";
                response.warnings.push(advice.to_owned());
                unconfirmed
            }
        }
        Objection::StillPrimary { users, asked } => format!(
            "{key} is still the primary key on {users} of {asked} members, and the others need it to decrypt their \
             messages. Switch all members to another key first ('keys use'), or pass -force to remove it anyway"
        ),
        Objection::Unsaved(doubts) => {
            set_risks(&mut response, doubts);
            "members cannot store their keys, and a restart would lock them out. Free up space or repair their \
             disks, or pass -force"
                .to_owned()
        }
        Objection::Offline(doubts) => {
            set_risks(&mut response, doubts);
            format!(
                "{LEFT_MEMBERS_ERROR}. Start them and repeat 'keys install', remove them with 'force-leave', or run \
                 'fyrd keys use -skip-left {key}'"
            )
        }
    };
    response
}

fn locked_out_error(step: &SingleStep, reveals_key: bool) -> String {
    if reveals_key {
        return format!(
            "other members refuse this host's key, so the command could send the key to a host that was excluded. \
             {OTHER_KEY_ADVICE}. If this host has the current key, and the others are the ones locked out, pass -force"
        );
    }

    let error = format!("other members refuse this host's key. {OTHER_KEY_ADVICE}");
    if step.verb != Verb::Use {
        return error;
    }
    let key = step.key.fingerprint();
    format!("{error}. If {key} is the current key, this host has it already: pass -force instead")
}

fn set_risks(response: &mut StepResponse, doubts: Doubts) {
    for (name, doubt) in doubts {
        if doubt == Doubt::Silent {
            response.silent.insert(name.clone());
        }
        response.risks.insert(name, doubt.to_string());
    }
}
