//! Data placement: pools, segments, replica moves and space usage. These modules collect the input
//! for [`ogee_mds_planners`] and carry out its plans.

pub(crate) mod failovers;
pub(crate) mod full_disks;
pub(crate) mod moves;
pub(crate) mod pool_room;
pub(crate) mod pools;
pub(crate) mod reach;
pub(crate) mod segments;
pub(crate) mod space;
pub(crate) mod view;
