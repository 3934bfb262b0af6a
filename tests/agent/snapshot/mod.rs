//! The snapshot: what a restart preserves, even after crashes and on failing disks.

mod back_to_serf;
mod by_default;
mod commands;
mod crash;
mod damage;
mod failed_start;
mod faults;
mod from_serf;
mod full_disk;
mod full_home;
mod idle;
mod interrupted;
mod mixed_cluster;
mod other_files;
mod other_name;
mod power_cuts;
mod rejoin;
mod retry;
mod serf_format;
mod stop;
mod stop_or_retire;
mod sync_order;
mod unwanted;
