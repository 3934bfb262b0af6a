mod gaps;
mod joins;
mod merges;
mod ranges;
