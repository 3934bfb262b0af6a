//! The member list: joins, leaves, names and quorums.

mod address_changes;
mod churn;
mod hostile;
mod member_list;
mod name_conflicts;
mod quorums;
mod soak;
mod unready;
mod wrong_leaves;
