// The types that the page's modules share.

/** The lines of a `status` file, or a row of a list. A key without a value is absent or empty. */
type Fields = Record<string, string>;

/** One line of an `events` file. `subject` is an object's path, `event` one word, and `message` the rest. */
interface TreeEvent {
  seq: number;
  time: string;
  subject: string;
  event: string;
  message: string;
}

/** The state of a resource. After a transient error it keeps its last data. */
interface Loaded<T> {
  data?: T;
  error?: string;
  isGone?: boolean;
}

type Assignment = [attribute: string, value: string];

/** A line to write to a file. */
interface Write {
  path: string;
  line: string;
}

/** A write, and the shell command that does the same. */
interface Command extends Write {
  shell: string;
}

/** A write to the ctl file of `object`, whose `call` takes the same line. */
interface VerbCommand extends Command {
  object: string;
}

/** The reply to a verb that is done. */
interface Reply {
  /** The path of a new object. */
  created?: string;
  warnings: string[];
}

/** What a form does for one shell command. */
interface Step {
  shell: string;
  /** The writes that it sends, if they are known beforehand. */
  writes?: Write[];
  /** `show` goes to a page, unless the user has left the form. */
  run(signal: AbortSignal, show: (path: string) => void): Promise<unknown>;
  /** Runs if a later step fails. */
  undo?: () => Promise<unknown>;
  /** It sends more than its shell line shows, so a corrected form runs it again. */
  isRepeated?: boolean;
  /** The command of the step before it does this too, so its own is not shown. */
  isImplied?: boolean;
  /** The node does the work, so the form can be closed instead of interrupted. */
  isOnNode?: boolean;
  /** Describes a step that takes a while. Only such a step can be interrupted. */
  activity?: string;
  /** Shown in place of the activity. */
  progress?: Child;
}

/** The kinds that have a form. */
type CreatedKind =
  "vms" | "jobs" | "images" | "users" | "ipam" | "volumes" | "storage" | "backups" | "hostdevs" | "secrets";
type Kind = CreatedKind | "nodes" | "queues";

/** The part of the tree's /schema that is used. docs/internals/interfaces.md describes it. */
interface Schema {
  fields: Record<CreatedKind, Field[]>;
  verbs: Record<Kind, Verb[]>;
  call: Record<Kind, boolean>;
  subjects: Record<Kind, Subject[]>;
  reset: Record<Kind, Fields>;
}

interface Field {
  name: string;
  /** A page adds it where the name would not do. */
  label?: string;
  help: string;
  control: "line" | "text" | "list" | "choice";
  form?: string;
  default?: string | null;
  range?: string | null;
  required?: boolean;
  admins_only?: boolean;
  keywords?: string[];
  choices?: string | null;
  formats?: string[] | null;
  /** Choices under headings, which a page adds. */
  groups?: Record<string, string[]>;
}

/** The part of an image's `json` that a new VM's form uses. */
interface ImageView {
  name: string;
  state: string;
  format: string;
  ports: string[];
  volumes: string[];
}

interface Subject {
  title: string;
  attributes: string[];
}

interface Verb {
  name: string;
  help: string;
  fields: Field[];
  offers: VerbOffer[];
}

/** Conditions on a `status`: the values that a key may have, or whether it is present. The verb then needs `with`. */
interface VerbOffer {
  when: Record<string, string[] | boolean>;
  with: Fields;
}

/** The object that a verb goes to. `object` is its path, and `name` is for titles. */
interface Target {
  kind: Kind;
  object: string;
  name: string;
  status: Fields;
}

/** A verb for one task, with only some of its fields, or with suggested values. */
interface Action {
  verb: string;
  label?: string;
  only?: string[];
  initial?: Fields;
}

interface CreateProps {
  title: string;
  tables: Schema;
  initial?: Fields;
}

/** What a VM's tabs get: its path and its status. */
interface VmProps {
  object: string;
  vm: Fields;
}

interface Column {
  key: string;
  title: string;
  /** By default, the value of `key`. */
  cell?: (row: Fields) => Child;
  isNumeric?: boolean;
  /** For sorting a numeric column whose values have units. */
  toNumber?: (value: string) => number;
  /** Left out on a narrow screen. */
  isOptional?: boolean;
}

type Child = import("preact").VNode<any> | string | boolean | null | undefined | Child[];

/** Handlers are typed for an input, the only element whose own properties they read. */
type ElementAttributes = Omit<import("preact").AllHTMLAttributes<HTMLInputElement>, "ref"> &
  Pick<import("preact").SVGAttributes, "d" | "viewBox"> & {
    ref?: { current: HTMLElement | null };
    onClose?: () => void;
  };

/** The part of noVNC's `RFB` that is used. Its package has no types. */
interface VncViewer extends EventTarget {
  background: string;
  scaleViewport: boolean;
  focus(): void;
  sendCtrlAltDel(): void;
}

/** An element of risks.json. */
interface Risk {
  name: string;
  kind: string;
  /** Absent for the cluster. */
  object?: string;
  subject: string;
  message: string;
  accepted: boolean;
}
