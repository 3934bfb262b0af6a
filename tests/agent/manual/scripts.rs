//! Runs single blocks of the manual, and a test's own scripts.

use super::{Output, Step, next_code_block, read, run_step, section};
use crate::support::hosts::Hosts;

/// The block of a section of the manual that contains this text.
pub(super) fn recipe(page: &str, heading: &str, text: &str) -> String {
    let page = read(page);
    let section = section(&page, heading);
    let mut blocks = section
        .match_indices("```sh")
        .map(|(start, _)| next_code_block(&section[start..]));
    blocks.find(|block| block.contains(text)).expect(text)
}

pub(super) fn run_script(hosts: &Hosts, on: &[usize], script: &str) {
    run_step(hosts, &step(on, script, false), Output::Pipe);
}

pub(super) fn retry_script(hosts: &Hosts, host: usize, script: &str) {
    run_step(hosts, &step(&[host], script, true), Output::Pipe);
}

fn step(hosts: &[usize], script: &str, again: bool) -> Step {
    Step::Run {
        hosts: hosts.to_vec(),
        script: script.to_owned(),
        again,
        fails: false,
        shown: None,
    }
}
