// Which verbs to offer. This only spares the user a refusal; the server decides.

import { me } from "../live/connection.js";

const ADMIN_KINDS = ["users", "ipam", "storage", "backups"];
/** What the users of a shared VM may do. */
const SHARED_VERBS = ["start", "stop", "kill", "restart", "pause", "suspend", "resume", "snapshot"];

/** @typedef {(status: Fields) => unknown} Condition */

/** @param {string} values @returns {Condition} */
const is = (values, key = "state") => (status) => values.split(" ").includes(status[key]);
const isOff = is("defined stopped failed");
const isUnfinished = is("pending ready assigned running");
/** @type {Condition} */
const isMoving = (vm) => vm.migration || vm["disk-from"];

/** A verb without a condition fits every state. @type {Record<string, Record<string, Condition> | undefined>} */
const CONDITIONS = {
  vms: {
    start: isOff,
    stop: is("waiting starting running paused failed"),
    kill: (vm) => is("starting running paused stopping")(vm) || vm["saved-memory"],
    restart: is("running paused"),
    pause: (vm) => vm.state === "running" && !isMoving(vm),
    suspend: (vm) => is("running asleep")(vm) && vm.disk && !isMoving(vm),
    resume: is("paused suspended asleep"),
    delete: (vm) => is("defined stopped failed suspended")(vm) && !vm.protect,
    address: isOff,
    snapshot: (vm) => vm.disk && vm.node && !isMoving(vm),
    revert: (vm) => vm.snapshots,
    "remove-snapshot": (vm) => vm.snapshots,
    clone: () => mayCreate("vms"),
    migrate: (vm) => is("running stopped suspended asleep")(vm) && !isMoving(vm),
    "migrate-cancel": isMoving,
    "blank-disk": (vm) => vm["disk-missing"],
    move: (vm) => (vm.disk || vm.volumes) && !isMoving(vm),
    detach: (vm) => vm.volumes,
    "remove-nic": (vm) => vm.nics,
  },
  volumes: { delete: (volume) => !volume.vm, search: is("missing") },
  storage: { set: is("rbd", "driver"), forget: is("rbd", "driver"), delete: is("rbd", "driver") },
  backups: {
    run: is("ok failed"),
    verify: is("ok failed"),
    cancel: is("waiting running verifying overdue"),
    pause: is("no", "paused"),
    resume: is("yes", "paused"),
  },
  jobs: {
    cancel: isUnfinished,
    go: is("pending"),
    retry: is("failed dead timed-out cancelled"),
    delete: (job) => !isUnfinished(job),
  },
  nodes: {
    promote: is("learner", "role"),
    demote: is("voter", "role"),
    cordon: is("open draining", "schedule"),
    drain: is("open cordoned", "schedule"),
    undrain: (node) => node.schedule !== "open",
    uncordon: () => false,
  },
  users: { unbind: (user) => user.subject },
  queues: { pause: is("open"), resume: is("paused") },
};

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
export const offeredFields = (fields) => fields.filter(({ help }) => isAdmin() || !help.endsWith("admins only"));

/**
 * @param {string} kind
 * @param {string} verb
 * @param {Fields} status
 */
export function isOffered(kind, verb, status) {
  const isPermitted = kind === "vms" && SHARED_VERBS.includes(verb) ? mayEnter(status) : mayControl(status);
  const fits = CONDITIONS[kind]?.[verb] ?? (() => status.state !== "deleting");
  return Boolean(isPermitted && fits(status));
}
