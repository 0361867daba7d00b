// The types that the page's modules share.

/** The lines of a `status` file, or a row of a list. A key without a value is absent or empty. */
type Fields = Record<string, string>;

/** One line of an `events` file. `subject` is an object's path. */
interface TreeEvent {
  seq: number;
  time: string;
  subject: string;
  message: string;
}

/** The state of a resource. After a transient error it keeps its last data. */
interface Loaded<T> {
  data?: T;
  error?: string;
  isGone?: boolean;
}

type Assignment = [attribute: string, value: string];

/** A line to write to a file, and the shell command that does the same. */
interface Command {
  path: string;
  line: string;
  shell: string;
}

/** The kinds that have a form. */
type CreatedKind = "vms" | "jobs" | "users" | "ipam" | "volumes" | "storage" | "backups";

/** The tree's /schema. */
interface Schema {
  new: Record<string, Attribute[] | undefined>;
  verbs: Record<CreatedKind | "nodes" | "images" | "queues", Verb[]>;
  reset: Record<string, Fields | undefined>;
}

interface Attribute {
  name: string;
  form: string;
  help: string;
  default?: string | null;
  range?: string | null;
  repeatable?: boolean;
}

interface Verb {
  name: string;
  help: string;
  attributes: string[];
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
