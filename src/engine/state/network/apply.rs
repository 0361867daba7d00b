//! Applies the commands of address pools.

use crate::engine::state::context::Context;
use crate::engine::state::{EventKind, Reply, Subject};
use crate::ipam::{Ipam, PoolSettings};
use crate::text::{Refusal, name};
use ipnetwork::IpNetwork;
use std::net::IpAddr;

pub(in crate::engine::state) fn create_pool(
    ipam: &mut Ipam,
    cx: &mut Context,
    name: &str,
    network: IpNetwork,
    gateway: Option<IpAddr>,
    reserved: &[(IpAddr, IpAddr)],
    settings: PoolSettings,
) -> Result<Reply, Refusal> {
    let id = ipam.new_pool(name, network, gateway, reserved, cx.now, cx.seq)?;
    ipam.change_settings(name, settings, cx.now, cx.seq)?;
    cx.event(Subject::Pool(name.into()), EventKind::Created);
    Ok(Reply::Created(id))
}

pub(in crate::engine::state) fn set_pool(
    ipam: &mut Ipam,
    cx: &mut Context,
    name: &str,
    changes: PoolSettings,
) -> Result<Reply, Refusal> {
    if !ipam.change_settings(name, changes, cx.now, cx.seq)? {
        return Ok(Reply::Unchanged);
    }
    cx.event(Subject::Pool(name.into()), EventKind::Set);
    Ok(Reply::Done)
}

pub(in crate::engine::state) fn delete_pool(ipam: &mut Ipam, cx: &mut Context, name: &str) -> Result<Reply, Refusal> {
    name::check(name)?;
    ipam.delete_pool(name, cx.now)?;
    cx.event(Subject::Pool(name.into()), EventKind::Removed);
    Ok(Reply::Done)
}
