// Which verbs to offer. This only spares the user a refusal; the server decides.

import { me } from "../live/connection.js";

const ADMIN_KINDS = ["users", "ipam", "storage", "backups", "hostdevs"];
/** What the users of a shared VM may do. */
const SHARED_VERBS = ["start", "stop", "kill", "restart", "pause", "suspend", "resume", "snapshot"];
const CREATING_VERBS = ["clone", "fork"];

export const isAdmin = () => me.value.role === "admin";

/** @param {string} kind */
export function mayCreate(kind) {
  return isAdmin() || (me.value.role === "operator" && !me.value.within && !ADMIN_KINDS.includes(kind));
}

/** @param {Fields} object */
export const mayControl = ({ owner }) => isAdmin() || (me.value.role === "operator" && owner === me.value.user);

/** @param {Fields} vm */
export const mayEnter = (vm) => mayControl(vm) || Boolean(vm.users?.split(",").includes(me.value.user));

/** Whether the user may make forks, volumes and backups for the VM. @param {Fields} vm */
export const mayCreateFor = (vm) => mayControl(vm) && mayCreate("vms");

/** @param {Field[]} fields */
export const offeredFields = (fields) => fields.filter((field) => isAdmin() || !field.admins_only);

/**
 * The offer of /schema that fits an object, if the user may send the verb.
 * @param {string} kind
 * @param {Verb} verb
 * @param {Fields} status
 */
export function offerFor(kind, { name, offers }, status) {
  if (!maySend(kind, name, status)) return undefined;
  return offers.find(({ when }) => Object.entries(when).every(([key, wanted]) =>
    (Array.isArray(wanted) ? wanted.includes(status[key]) : wanted === Boolean(status[key]))));
}

/**
 * @param {string} kind
 * @param {string} verb
 * @param {Fields} status
 */
function maySend(kind, verb, status) {
  if (kind === "vms" && SHARED_VERBS.includes(verb)) return mayEnter(status);
  return CREATING_VERBS.includes(verb) ? mayCreateFor(status) : mayControl(status);
}
