// What the page reads of the API's JSON. crates/types/src/overview.rs describes the fields.

type Numbers<Key extends string = string> = Record<Key, number>;
type Texts<Key extends string = string> = Record<Key, string>;
type Child = Node | string | number | false | null | undefined | Child[];

type Calls = Numbers<'ended' | 'failed' | 'refused' | 'local' | 'leased' | 'resumed' | 'cold' | 'wakes'> &
  Record<'cold_reasons' | 'refusal_reasons', Numbers> & { statuses?: (Numbers<'class' | 'requests'> & { answered_by: string })[] };
type Load = Numbers<'per_second' | 'containers' | 'charged_mb' | 'used_mb' | 'sleepers' | 'swap_mb'> &
  Record<'p50_us' | 'p99_us', number | null> & { calls: Calls; bottleneck?: string; crashes?: number; is_down?: boolean; health?: 'ok' | 'recovered' | 'flaky' | 'failing' };
type Price = { start_ms: number; resume_ms: number | null; held_mb: number | null; capacity?: number };
type Member = Texts<'node_id' | 'state'> & Numbers<'memory_mb' | 'queued'> & { not_ready: string[]; ailments: string[]; saturated: boolean; load: Load };
type Container = Texts<'container_id' | 'node_id' | 'namespace' | 'action' | 'revision' | 'state' | 'why'> &
  Numbers<'slots' | 'busy' | 'leased' | 'memory_mb' | 'charged_mb' | 'runs'> &
  { memory_used_mb: number | null; intent: string | null; asleep?: boolean };
type Intent = Texts<'intent_id' | 'owner' | 'container_id' | 'namespace' | 'action' | 'kind'> &
  Numbers<'closes_in_ms' | 'window_ms'> & { vetoes: { peer: string }[] };
type Schedule = Texts<'namespace' | 'name' | 'target' | 'when' | 'state'> & Record<'problem' | 'node', string | null> &
  { next: string[]; last: Texts<'at' | 'fate' | 'activation_id'> | null; counts: Numbers };
type Trigger = Texts<'namespace' | 'name'> & { feed: string | null; rules: (Texts<'name' | 'action'> & { active: boolean })[] };
type ServiceRequest = Texts<'id' | 'method' | 'path' | 'answered_by'> & Numbers<'time_us' | 'status' | 'waited_us' | 'took_us'> &
  Partial<Texts<'why' | 'waited_for' | 'container'>>;
type Line = Texts<'container' | 'text'> & { time_us: number };
type Revision = Texts<'version' | 'revision'> & { updated_ms: number; changes: string[] };

interface Overview extends Texts<'node_id' | 'cluster'>, Numbers<'refresh_ms' | 'starts_saved' | 'function_count' | 'failing_count'> {
  scope: Texts<'namespace' | 'action' | 'node'> & { minutes: number };
  administers: boolean;
  total: Load;
  series: Load[];
  functions: { namespace: string; name: string; load: Load; price?: Price; is_service?: boolean }[];
  failing: string[];
  down?: Texts<'namespace' | 'service' | 'found' | 'mend'>[];
  namespaces: Record<string, { load: Load; limits: Numbers; used: Numbers }>;
  schedules: Schedule[];
  schedule_count: number;
  triggers: Trigger[];
  trigger_count: number;
  nodes: Member[];
  containers: Container[];
  leases: { holder: string; owner: string; leases: number }[];
  intents: Intent[];
  events: (Texts<'node_id' | 'kind'> & { at_ms: number } & Partial<Texts<'container_id' | 'action' | 'detail'>>)[];
  unreachable: string[];
}

// A record, or a line of a list.
interface Activation {
  activationId: string;
  start: number;
  duration?: number;
  statusCode?: number;
  annotations: { key: string; value: unknown }[];
  unfinished?: { state: string; node: string; age: number };
  response?: { status: string; success: boolean; result?: unknown };
}
