//! Applies the commands of address pools.

use super::attachment::{check_change, follow_nodes, is_overlay_by_default};
use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::{EventKind, Reply, Subject};
use blixard_ipam::{Ipam, PoolSettings};
use blixard_text::{Refusal, name};
use ipnetwork::IpNetwork;
use std::net::IpAddr;

pub(crate) fn create_pool(
    tx: &mut Transaction<'_>,
    name: &str,
    network: IpNetwork,
    gateway: Option<IpAddr>,
    reserved: &[(IpAddr, IpAddr)],
    settings: &PoolSettings,
) -> Result<Reply, Refusal> {
    tx.state.users.check_known(settings.users())?;
    let (now, seq) = (tx.cx.now, tx.cx.seq);
    let id = tx.state.ipam.new_pool(name, network, gateway, reserved, now, seq)?;
    tx.state.ipam.change_settings(name, settings, now, seq)?;
    if settings.overlay.is_none() && tx.state.ipam.pool(name).is_some_and(|pool| is_overlay_by_default(tx.state, pool))
    {
        let overlay = PoolSettings { overlay: Some(true), ..PoolSettings::default() };
        tx.state.ipam.change_settings(name, &overlay, now, seq)?;
    }
    follow_nodes(tx)?;
    tx.cx.event(Subject::Pool(name.into()), EventKind::Created);
    Ok(Reply::Created(id))
}

pub(crate) fn set_pool(tx: &mut Transaction<'_>, name: &str, changes: &PoolSettings) -> Result<Reply, Refusal> {
    let settings = tx.state.ipam.pool(name).map(|pool| pool.settings().with(changes));
    replace_pool_settings(tx, name, &settings.unwrap_or_default())
}

pub(crate) fn replace_pool_settings(
    tx: &mut Transaction<'_>,
    name: &str,
    settings: &PoolSettings,
) -> Result<Reply, Refusal> {
    tx.state.users.check_known(settings.users())?;
    let before = tx.state.ipam.clone();
    if !tx.state.ipam.replace_settings(name, settings, tx.cx.now, tx.cx.seq)? {
        return Ok(Reply::Unchanged);
    }
    follow_nodes(tx)?;
    if let Some((old, new)) = before.pool(name).zip(tx.state.ipam.pool(name)) {
        check_change(tx.state, old, new)?;
    }
    tx.cx.event(Subject::Pool(name.into()), EventKind::Set);
    Ok(Reply::Done)
}

pub(crate) fn delete_pool(ipam: &mut Ipam, cx: &mut Context, name: &str) -> Result<Reply, Refusal> {
    name::check(name)?;
    ipam.delete_pool(name, cx.now)?;
    cx.event(Subject::Pool(name.into()), EventKind::Removed);
    Ok(Reply::Done)
}
