package status

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/testbed/expect"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/comparison"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/lag"
	"muster.internal/internal/domain/work"
)

var worn = api.DiskHealth{Condition: api.DiskFailing, Reason: "worn", CheckedAt: now}

// failingDisk returns the storage of node n1, with a failing disk of 2 GB.
func failingDisk(member bool, unadopted ...api.UnadoptedDisk) map[string]Storage {
	return map[string]Storage{"n1": {Unadopted: unadopted, Disks: []api.NodeDisk{
		{ID: "d1", Disk: api.Disk{Serial: "S1", Size: 2e9}, Policy: api.DiskPolicyInService, State: api.DiskInService, Member: member,
			Health: worn, Slot: "bay 1"}}}}
}

func spare(serial string, size int64) api.UnadoptedDisk {
	return api.UnadoptedDisk{Name: serial, Disk: api.HardwareDisk{Disk: api.Disk{Serial: serial, Size: size}}}
}

var hotCPU = api.Condition{Source: api.SourceBMC, Severity: api.SeverityCritical, Message: "CPU1 is hot",
	Remedy: "check the fans"}

// withConditions gives the machine of node n1 conditions.
func withConditions(all ...api.Condition) func(*Fleet, *Records) {
	return func(f *Fleet, _ *Records) { f.Conditions = map[string][]api.Condition{uuidOf(1): all} }
}

// The status has a warning and a failure for disk d1, and a warning for d2. Acknowledging the condition of d1 removes one of
// these items, its warning.
func TestAcknowledgedDiskWarningLeavesTheStatus(t *testing.T) {
	disk := api.NodeDisk{ID: "d1", Disk: api.Disk{WWN: "0x5000c500a1b2c3d4"}}
	f := fleetFacts{Fleet: Fleet{Nodes: map[string]NodeFacts{"n1": {Disks: []api.NodeDisk{disk}}}}}
	c := api.Condition{Source: api.SourceDisk, Key: condition.DiskKey(disk, nil)}
	itemsLeft := func(c api.Condition) itemList {
		var l itemList
		l.add(api.AttentionDiskWarning, diskSubject(disk.Disk, "", "d1"), "", "")
		l.add(api.AttentionDiskFailing, diskSubject(disk.Disk, "", "d1"), "", "")
		l.add(api.AttentionDiskWarning, diskSubject(disk.Disk, "", "d2"), "", "")
		f.dropAcknowledgedWarnings(&l, "n1", []api.Condition{c})
		return l
	}
	expect.Len(t, "the items before the acknowledgement", itemsLeft(c), 3)
	c.Acknowledged = &api.Acknowledgement{}
	expect.Len(t, "the items after the acknowledgement", itemsLeft(c), 2)
}

// withSoftware gives node n1 a report on its software.
func withSoftware(s api.SoftwareSummary) func(*Fleet, *Records) {
	return func(f *Fleet, _ *Records) {
		n := f.Nodes["n1"]
		n.Software = &s
		f.Nodes["n1"] = n
	}
}

// setUpAgo makes n1 a node whose agent has not connected since its setup.
func setUpAgo(d time.Duration) func(*Fleet, *Records) {
	return func(_ *Fleet, r *Records) {
		r.Registrations[0].SetupAttempt = 1
		r.Nodes[0].Link = nil
		r.Nodes[0].CreatedAt = now.Add(-d)
	}
}

// needsRebootAt gives node n1 a newer kernel, and a step in a rollout.
func needsRebootAt(step api.RebootStep) func(*Fleet, *Records) {
	return func(f *Fleet, r *Records) {
		withSoftware(api.SoftwareSummary{RebootReasons: []string{"a newer kernel"}})(f, r)
		f.Target.Rollouts = []api.Rollout{{Kind: api.RolloutReboot, State: api.RolloutProgressing, Nodes: []api.RolloutNode{{ID: "n1", Step: step}}}}
	}
}

// A shownItem is what an operator sees of an attention item.
type shownItem struct {
	kind    api.AttentionKind
	object  string // its kind and its ID
	machine string
	text    string // the subject and the message
	command string
}

func show(item api.AttentionItem) shownItem {
	return shownItem{
		kind:    item.Kind,
		object:  strings.TrimSpace(fmt.Sprintf("%s %s", item.Object.Kind, item.Object.ID)),
		machine: item.Machine,
		text:    item.Subject + ": " + item.Message,
		command: item.Command,
	}
}

// Each case changes a healthy fleet of one node, and lists the attention items that the status must then show, with their
// exact text and command. A case without want must show none. Together, the cases must produce every kind of item.
func TestAttention(t *testing.T) {
	rollout := func(state api.RolloutState) []api.Rollout {
		return []api.Rollout{{ID: "ro", Kind: api.RolloutModule, Module: "app", To: api.Revision{Version: 2}, State: state, Reason: "reason"}}
	}
	need := func(kind api.AttentionKind) []api.PlanLine {
		return []api.PlanLine{{Node: "n1", Module: "app", Placement: "p1", Need: "it waits", Attention: kind, Command: "muster help"}}
	}
	waited := func(d time.Duration) []api.PlanLine {
		return []api.PlanLine{{Node: "n1", Module: "app", Placement: "p1", Text: "no room", Since: now.Add(-d)}}
	}
	awaitWindow := func(f *Fleet, others ...api.PlanLine) {
		f.Target.Rollouts = []api.Rollout{{ID: "ro", Kind: api.RolloutReboot, State: api.RolloutProgressing,
			Nodes: []api.RolloutNode{{ID: "n1", Step: api.RebootPending}}}}
		f.Rollouts = f.Target.Rollouts
		f.Waits = append([]api.PlanLine{{Node: "n1", Text: "the window is closed", Since: now.Add(-work.LongWait)}}, others...)
	}
	awaitSetup := func(r *Records) *api.Registration {
		r.Nodes = nil
		r.Registrations[0].State = api.AwaitingSetup
		r.Registrations[0].SurveyedAt = &now
		return &r.Registrations[0]
	}
	covered := map[api.AttentionKind]bool{}
	for _, c := range []struct {
		name   string
		change func(f *Fleet, r *Records)
		want   []shownItem
	}{
		{
			name:   "a healthy fleet",
			change: func(*Fleet, *Records) {},
		},
		{
			name: "a powered-off node takes a module down",
			change: func(f *Fleet, _ *Records) {
				withPower(f, api.PowerOff, now)
				f.Nodes["n1"], f.Target.Nodes[0].Hostname = NodeFacts{Unreachable: true}, "web01"
				f.Health.Modules["app"] = api.ModuleStatus{Desired: 1}
				f.Health.Placements["p1"] = api.PlacementStatus{Health: api.HealthUnknown}
			},
			want: []shownItem{{
				kind: "module_down", object: "module app",
				text:    "module app: has no available placement: app-1 is on web01, which is out of contact",
				command: "muster machine explain web01",
			}, {
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: disconnected since 2026-05-04 10:00:00 UTC; it is powered off; it took down app",
				command: "muster machine explain web01",
			}},
		},
		{
			name: "a disconnected node may still run a module",
			change: func(f *Fleet, r *Records) {
				r.Nodes[0].Link.Linked = false
				f.Nodes["n1"], f.Target.Nodes[0].Hostname = NodeFacts{Unreachable: true}, "web01"
				f.Health.Modules["app"] = api.ModuleStatus{Desired: 1}
				f.Health.Placements["p1"] = api.PlacementStatus{Health: api.HealthUnknown}
			},
			want: []shownItem{{
				kind: "module_down", object: "module app",
				text:    "module app: has no available placement: app-1 is on web01, which is out of contact",
				command: "muster machine explain web01",
			}, {
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: disconnected since 2026-05-04 10:00:00 UTC; it may have taken down app",
				command: "muster machine explain web01",
			}},
		},
		{
			name: "a module is below its minimum",
			change: func(f *Fleet, _ *Records) {
				f.Health.Modules["app"] = api.ModuleStatus{Desired: 3, Healthy: 1, Minimum: 2}
			},
			want: []shownItem{{
				kind: "below_minimum", object: "module app",
				text:    "module app: below its minimum of 2: 1 of 3 placements healthy",
				command: "muster module placements --module app",
			}},
		},
		{
			name:   "a module without placements is below its minimum",
			change: func(f *Fleet, _ *Records) { f.Health.Modules["db"] = api.ModuleStatus{Desired: 3, Minimum: 2} },
			want: []shownItem{{
				kind: "below_minimum", object: "module db",
				text:    "module db: below its minimum of 2: 0 of 3 placements healthy",
				command: "muster rollout plan",
			}},
		},
		{
			name: "pool unhealthy",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{Pool: "degraded", PoolNeedsAttention: true}
			},
			want: []shownItem{{
				kind: "pool_unhealthy", object: "node n1", machine: "m001-id",
				text:    "node web01: its pool is degraded",
				command: "muster machine inventory --profile web01",
			}},
		},
		{
			name:   "disk missing",
			change: func(f *Fleet, _ *Records) { f.Nodes["n1"].Disks[0].MissingSince = &now },
			want: []shownItem{{
				kind: "disk_missing", object: "disk d1", machine: "m001-id",
				text:    "disk d1: no longer visible to node web01",
				command: "muster disk explain d1",
			}},
		},
		{
			name: "disk warning",
			change: func(f *Fleet, _ *Records) {
				f.Storage = failingDisk(false)
				f.Storage["n1"].Disks[0].Health.Condition = api.DiskWarning
			},
			want: []shownItem{{
				kind: "disk_warning", object: "disk d1", machine: "m001-id",
				text:    "disk S1: warning in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn",
				command: "muster disk remove S1",
			}},
		},
		{
			name: "scrub overdue",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{Scrub: &api.Scrub{DueAt: now.AddDate(0, -1, 0), Problem: "it is paused"}}
			},
			want: []shownItem{{
				kind: "scrub_overdue", object: "node n1", machine: "m001-id",
				text:    "node web01: the scrub of its pool is overdue: none has finished yet; the one due 2026-04-04 waits: it is paused",
				command: "muster machine inventory --profile web01",
			}},
		},
		{
			name: "storage hangs",
			change: func(f *Fleet, _ *Records) {
				facts := f.Nodes["n1"]
				facts.Unresponsive = []string{"the disk /dev/sdb", "the storage pool"}
				f.Nodes["n1"] = facts
			},
			want: []shownItem{{
				kind: "hardware_warning", object: "node n1", machine: "m001-id",
				text: "node web01: its agent gets no answer from the disk /dev/sdb, the storage pool; " +
					"look in the kernel's log for the disk or mount that hangs, and repair or remove it",
				command: "muster machine ssh web01",
			}},
		},
		{
			name: "scrubs of data disks are overdue",
			change: func(f *Fleet, _ *Records) {
				late, facts := api.Scrub{DueAt: now.AddDate(0, -1, 0), Running: true}, f.Nodes["n1"]
				facts.DiskScrubs = map[string]api.Scrub{"/srv/a": {DueAt: now}, "/srv/b": late, "/srv/c": late}
				f.Nodes["n1"] = facts
			},
			want: []shownItem{{
				kind: "scrub_overdue", object: "node n1", machine: "m001-id",
				text:    "node web01: the scrub of /srv/b is overdue: none has finished yet; one is running (and 1 more overdue scrub)",
				command: "muster machine inventory --profile web01",
			}},
		},
		{
			name:   "disk failing",
			change: func(f *Fleet, _ *Records) { f.Storage = failingDisk(false) },
			want: []shownItem{{
				kind: "disk_failing", object: "disk d1", machine: "m001-id",
				text:    "disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn",
				command: "muster disk remove S1",
			}},
		},
		{
			name: "a failing pool member has a spare",
			change: func(f *Fleet, _ *Records) {
				f.Storage = failingDisk(true, spare("small", 1e9), spare("$(reboot)", 2e9), spare("large", 4e9), spare("fits", 3e9))
			},
			want: []shownItem{{
				kind: "disk_failing", object: "disk d1", machine: "m001-id",
				text:    "disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn",
				command: "muster disk replace S1 --by fits",
			}},
		},
		{
			name:   "a failing pool member has no spare",
			change: func(f *Fleet, _ *Records) { f.Storage = failingDisk(true, spare("small", 1e9)) },
			want: []shownItem{{
				kind: "disk_failing", object: "disk d1", machine: "m001-id",
				text:    "disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn; attach a blank disk at least as large (2 GB)",
				command: "muster disk replace S1 --by NEW_DISK",
			}},
		},
		{
			name: "a disk fails in a node that is being removed",
			change: func(f *Fleet, r *Records) {
				f.Storage = failingDisk(true, spare("fits", 3e9))
				r.Nodes[0].Policy = api.PolicyGracefulRemove
			},
			want: []shownItem{{
				kind: "disk_failing", object: "disk d1", machine: "m001-id",
				text: "disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn; " +
					"the node is being removed, so the disk cannot be replaced",
				command: "muster machine explain web01",
			}},
		},
		{
			name: "unused disk failing",
			change: func(f *Fleet, _ *Records) {
				u := spare("U", 1e9)
				u.Health = worn
				f.Storage = map[string]Storage{"n1": {Unadopted: []api.UnadoptedDisk{u}}}
			},
			want: []shownItem{{
				kind: "unused_disk_failing", object: "node n1", machine: "m001-id",
				text:    "disk U: failing in node web01 as of 2026-05-04 10:00 UTC: worn; muster does not use it",
				command: "muster disk ls --unadopted --node web01",
			}},
		},
		{
			name: "a formerly used disk fails",
			change: func(f *Fleet, _ *Records) {
				u := spare("U", 1e9)
				u.Health, u.PreviousDiskID = worn, "d0"
				f.Storage = map[string]Storage{"n1": {Unadopted: []api.UnadoptedDisk{u}}}
			},
			want: []shownItem{{
				kind: "unused_disk_failing", object: "node n1", machine: "m001-id",
				text:    "disk U: failing in node web01 as of 2026-05-04 10:00 UTC: worn; it is no longer used, so pull it once it is erased",
				command: "muster disk erase web01 U",
			}},
		},
		{
			name: "rollout halted",
			change: func(f *Fleet, _ *Records) {
				f.Rollouts = rollout(api.RolloutHalted)
				f.Refused = []api.PlanLine{{Rollout: "ro", Reason: api.PlanRolloutHalted}}
			},
			want: []shownItem{{
				kind: "rollout_halted", object: "rollout ro",
				text:    "rollout of app version 2: halted: reason; once the cause is fixed, run muster rollout resume app",
				command: "muster rollout status app",
			}},
		},
		{
			name:   "rollout stalled",
			change: func(f *Fleet, _ *Records) { f.Rollouts = rollout(api.RolloutStalled) },
			want: []shownItem{{
				kind: "rollout_stalled", object: "rollout ro",
				text:    "rollout of app version 2: stalled: reason; to give up the module, run muster module rm app",
				command: "muster rollout status app",
			}},
		},
		{
			name:   "rollout paused",
			change: func(f *Fleet, _ *Records) { f.Rollouts = rollout(api.RolloutPaused) },
			want: []shownItem{{
				kind: "rollout_paused", object: "rollout ro",
				text:    "rollout of app version 2: paused: reason; to continue, run muster rollout resume app",
				command: "muster rollout status app",
			}},
		},
		{
			name:   "a rollout progresses",
			change: func(f *Fleet, _ *Records) { f.Rollouts = rollout(api.RolloutProgressing) },
		},
		{
			name: "a booter is silent",
			change: func(f *Fleet, _ *Records) {
				f.Booters[0].LastSeen = new(now.Add(-time.Hour))
				f.Booters[0].Errors = []string{"old"}
			},
			want: []shownItem{{
				kind: "booter_down", object: "booter b1",
				text:    "booter b1: silent; machines that depend on it cannot boot",
				command: "muster boot booter ls",
			}},
		},
		{
			name: "a booter is offline",
			change: func(f *Fleet, _ *Records) {
				f.Booters[0].Offline, f.Booters[0].Errors = true, []string{"interface b0 is down"}
			},
			want: []shownItem{{
				kind: "booter_down", object: "booter b1",
				text:    "booter b1: offline: interface b0 is down",
				command: "muster boot booter ls",
			}},
		},
		{
			name:   "booter error",
			change: func(f *Fleet, _ *Records) { f.Booters[0].Errors = []string{"disk full"} },
			want: []shownItem{{
				kind: "booter_error", object: "booter b1",
				text:    "booter b1: disk full",
				command: "muster boot booter ls",
			}},
		},
		{
			name:   "boot loop",
			change: func(f *Fleet, _ *Records) { f.Booters[0].Loops = []api.LoopingMachine{{MAC: macOf(1)}} },
			want: []shownItem{{
				kind: "boot_loop", object: "boot_record 52:54:00:00:00:01", machine: "m001-id",
				text:    "machine 52:54:00:00:00:01: stuck in a boot loop",
				command: "muster boot explain 52:54:00:00:00:01",
			}},
		},
		{
			name:   "an unknown machine is in a boot loop",
			change: func(f *Fleet, _ *Records) { f.Booters[0].Loops = []api.LoopingMachine{{MAC: macOf(9)}} },
			want: []shownItem{{
				kind: "boot_loop", object: "boot_record 52:54:00:00:00:09",
				text:    "machine 52:54:00:00:00:09: stuck in a boot loop",
				command: "muster boot explain 52:54:00:00:00:09",
			}},
		},
		{
			name: "cannot boot",
			change: func(_ *Fleet, r *Records) {
				r.Nodes[0].Link.Image.Digest = "sha256:1"
				r.BootRecords[0].State = api.BootDecommissioned
			},
			want: []shownItem{{
				kind: "cannot_boot", object: "node n1", machine: "m001-id",
				text: "node web01: cannot boot again: it boots only from the network, " +
					"and its NIC 52:54:00:00:00:01 is decommissioned and can only boot the rescue image; " +
					"run muster boot enable 52:54:00:00:00:01 to serve it again",
				command: "muster boot explain 52:54:00:00:00:01",
			}},
		},
		{
			name: "a node has no boot entry",
			change: func(f *Fleet, _ *Records) {
				f.Nodes = map[string]NodeFacts{"n1": {LocalBoot: &api.LocalBoot{Problem: "the firmware has no room for a boot entry"}}}
			},
			want: []shownItem{{
				kind: "cannot_boot", object: "node n1", machine: "m001-id",
				text:    "node web01: may not boot without a booter: the firmware has no room for a boot entry",
				command: "muster machine show web01",
			}},
		},
		{
			name: "boot limit",
			change: func(f *Fleet, _ *Records) {
				f.Networks = []api.NetworkUsage{{Name: "a"}, {Name: "b", Note: "no address is free"}}
			},
			want: []shownItem{{
				kind: "boot_limit", object: "boot_policy",
				text:    "network b: no address is free",
				command: "muster boot networks",
			}},
		},
		{
			name: "a booter has reached its limit",
			change: func(f *Fleet, _ *Records) {
				f.Quotas = []api.DiscoveryQuota{{Name: "machines", Cap: 5}, {Name: "NICs", Booter: "b1", Used: 5, Cap: 5, Note: "limit reached"}}
			},
			want: []shownItem{{
				kind: "boot_limit", object: "booter b1",
				text:    "booter b1: 5 of 5 NICs; limit reached",
				command: "muster boot limits",
			}},
		},
		{
			name: "a boot record is in conflict",
			change: func(f *Fleet, r *Records) {
				r.BootRecords[0].Conflict = &api.BootConflict{Reason: "another UUID", Expires: f.AsOf.Add(time.Second)}
			},
			want: []shownItem{{
				kind: "conflict", object: "boot_record 52:54:00:00:00:01", machine: "m001-id",
				text:    "machine web01: identity conflict: another UUID; nothing was changed",
				command: "muster boot explain 52:54:00:00:00:01",
			}},
		},
		{
			name:   "a conflict has expired",
			change: func(f *Fleet, r *Records) { r.BootRecords[0].Conflict = &api.BootConflict{Expires: f.AsOf} },
		},
		{
			name: "a quorum member is in conflict",
			change: func(f *Fleet, _ *Records) {
				f.Nodes = map[string]NodeFacts{"n1": {QuorumConflict: "it claims epoch 9"}}
			},
			want: []shownItem{{
				kind: "conflict", object: "node n1", machine: "m001-id",
				text:    "node web01: quorum conflict: it claims epoch 9",
				command: "muster machine logs web01",
			}},
		},
		{
			name:   "no enrollment image",
			change: func(f *Fleet, _ *Records) { f.Policy.EnrollmentImage = nil },
			want: []shownItem{{
				kind: "no_enrollment_image", object: "boot_policy",
				text:    "boot policy: no enrollment image is set, so new machines cannot boot",
				command: "muster boot policy set --enrollment-image IMAGE",
			}},
		},
		{
			name:   "node disconnected",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link.Linked = false },
			want: []shownItem{{
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: disconnected since 2026-05-04 10:00:00 UTC; unavailable with it: app-1",
				command: "muster machine explain web01",
			}},
		},
		{
			name:   "a hostname is unsafe in a command",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link, r.Nodes[0].Hostname = nil, "$(reboot)" },
			want: []shownItem{{
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node n1: its agent has never connected; unavailable with it: app-1",
				command: "muster machine explain n1",
			}},
		},
		{
			name: "a new node has sent only a heartbeat",
			change: func(_ *Fleet, r *Records) {
				r.Nodes[0].Link, r.Nodes[0].LastSeen, r.Nodes[0].CreatedAt = nil, &now, now
			},
			want: []shownItem{{
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: its agent has never connected; unavailable with it: app-1",
				command: "muster machine explain web01",
			}},
		},
		{
			name:   "an agent sends only heartbeats",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link, r.Nodes[0].LastSeen = nil, &now },
		},
		{
			name:   "heartbeats have stopped",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link, r.Nodes[0].LastSeen = nil, new(now.Add(-time.Hour)) },
			want: []shownItem{{
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: disconnected since 2026-05-04 09:00:00 UTC; unavailable with it: app-1",
				command: "muster machine explain web01",
			}},
		},
		{
			name:   "a registration is disabled",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Held = api.Disabled },
			want: []shownItem{{
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: receives no updates because its registration is disabled",
				command: "muster machine explain " + uuidOf(1),
			}},
		},
		{
			name:   "a drained node is disconnected",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link.Linked, r.Nodes[0].State = false, api.NodeQuiesced },
		},
		{
			name:   "an expunged node is disconnected",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link.Linked, r.Nodes[0].Policy = false, api.PolicyExpunged },
		},
		{
			name: "placement unhealthy",
			change: func(f *Fleet, _ *Records) {
				f.Health.Placements["p1"] = api.PlacementStatus{Health: api.Unhealthy, Reason: "connection refused"}
			},
			want: []shownItem{{
				kind: "placement_unhealthy", object: "placement p1", machine: "m001-id",
				text:    "module app: unhealthy on web01: connection refused",
				command: "muster module explain app-1",
			}},
		},
		{
			name: "module returning",
			change: func(f *Fleet, _ *Records) {
				f.Health.Modules = map[string]api.ModuleStatus{"app": {Desired: 3, Minimum: 2, Returning: 3}}
			},
			want: []shownItem{{
				kind: "module_returning", object: "module app",
				text:    "module app: 3 of 3 placements have yet to report or to start after a restart",
				command: "muster module placements --module app",
			}},
		},
		{
			name: "warnings are unchecked after a restart",
			change: func(f *Fleet, _ *Records) {
				AddWarnings(&f.Health, f.Target, map[string][]api.PlacementHealth{"n1": {{ID: "p1", Healthy: true, WarningsPending: true,
					Warnings: []api.Warning{{Level: api.LevelError, Code: "FULL", Text: "add a disk", Since: now}}}}})
			},
			want: []shownItem{{
				kind: "module_warning", object: "module app",
				text: "module app: warning UNCHECKED from app-1 since 2026-05-04 10:00:00 UTC: it had warnings before a restart, " +
					"and the module's warnings command has not answered since",
				command: "muster module explain app-1",
			}},
		},
		{
			name: "secret exposed",
			change: func(f *Fleet, _ *Records) {
				f.ExposedSecrets = map[string]api.SecretExposure{"key": {Nodes: []string{"web2"}, Changed: true}}
			},
			want: []shownItem{{
				kind: "secret_exposed", object: "secret key",
				text: "secret key: was changed, but placements still use a value that is known to web2, which muster no longer trusts; " +
					"complete their rollout",
				command: "muster rollout ls",
			}},
		},
		{
			name: "a module has an error and a warning",
			change: func(f *Fleet, _ *Records) {
				AddWarnings(&f.Health, f.Target, map[string][]api.PlacementHealth{"n1": {{ID: "p1", Warnings: []api.Warning{
					{Level: api.LevelError, Code: "FULL", Text: "add a disk", Since: now},
					{Level: api.LevelWarning, Code: "SLOW", Text: "wait", Since: now}}}}})
			},
			want: []shownItem{{
				kind: "module_error", object: "module app",
				text:    "module app: error FULL from app-1 since 2026-05-04 10:00:00 UTC: add a disk",
				command: "muster module explain app-1",
			}, {
				kind: "module_warning", object: "module app",
				text:    "module app: warning SLOW from app-1 since 2026-05-04 10:00:00 UTC: wait",
				command: "muster module explain app-1",
			}},
		},
		{
			name: "apply failed",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{Outcome: resource.OutcomeFailed, Cause: "package:chrony"}
			},
			want: []shownItem{{
				kind: "apply_failed", object: "node n1", machine: "m001-id",
				text:    "node web01: last apply: failed (package:chrony)",
				command: "muster machine config report web01",
			}},
		},
		{
			name: "a change was reverted",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{Reverted: "reverted the change to module ssh"}
			},
			want: []shownItem{{
				kind: "apply_failed", object: "node n1", machine: "m001-id",
				text:    "node web01: reverted the change to module ssh",
				command: "muster machine config report web01 --now",
			}},
		},
		{
			name: "recurring drift",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{Outcome: "ok", RecurringDrift: "file:/etc/motd"}
			},
			want: []shownItem{{
				kind: "recurring_drift", object: "node n1", machine: "m001-id",
				text:    "node web01: something outside muster keeps changing file:/etc/motd; find and stop it, and then apply again",
				command: "muster machine config report web01 --now",
			}},
		},
		{
			name:   "a removal is unconfirmed",
			change: func(f *Fleet, _ *Records) { f.Health.Nodes["n1"] = api.NodeStatus{Unreleased: "file:/a b"} },
			want: []shownItem{{
				kind: "apply_failed", object: "node n1", machine: "m001-id",
				text: "node web01: its agent cannot confirm that file:/a b is removed or stopped; " +
					"repair the cause, which muster machine config report shows, or give it up",
				command: "muster machine config resolve web01 'file:/a b' forget",
			}},
		},
		{
			name: "job slow",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{Jobs: []api.Job{
					{Ref: "file:/old", Text: "downloading", Since: f.AsOf.Add(-time.Minute)},
					{Ref: "file:/new", Text: "downloading", Since: f.AsOf.Add(-time.Second)},
				}}
			},
			want: []shownItem{{
				kind: "job_slow", object: "node n1", machine: "m001-id",
				text:    "node web01: file:/old: downloading",
				command: "muster machine config report web01",
			}},
		},
		{
			name: "unrequested reboot",
			change: func(f *Fleet, _ *Records) {
				f.UnrequestedReboots = map[string][]time.Time{"n1": {time.Date(2027, 1, 5, 3, 12, 0, 0, time.UTC)}}
			},
			want: []shownItem{{
				kind: "unrequested_reboot", object: "node n1", machine: "m001-id",
				text:    "node web01: rebooted without a request from muster, and was back at 2027-01-05 03:12 UTC",
				command: "muster machine logs web01 --previous",
			}},
		},
		{
			name:   "access withheld",
			change: func(f *Fleet, _ *Records) { f.Health.Nodes["n1"] = api.NodeStatus{Withheld: "user:ops"} },
			want: []shownItem{{
				kind: "access_withheld", object: "node n1", machine: "m001-id",
				text: "node web01: its declaration gives user:ops access that a later change revoked, so the agent withholds it; " +
					"declare a new version, with or without that access",
				command: "muster machine config report web01",
			}},
		},
		{
			name: "module rolled back",
			change: func(f *Fleet, _ *Records) {
				f.Target = &api.Blueprint{Rollouts: []api.Rollout{
					{Module: "fw", To: api.Revision{Version: 3}, Undone: &api.UndoneVersion{Version: 2, Unaccepted: true, Reason: "corrected since"}},
					{Module: "ntp", To: api.Revision{Version: 1}, Undone: &api.UndoneVersion{Version: 2}},
					{Module: "ssh", To: api.Revision{Version: 1}, Undone: &api.UndoneVersion{Version: 2, Unaccepted: true, Reason: "a typo"}},
				}}
			},
			want: []shownItem{{
				kind: "module_rolled_back", object: "module ssh",
				text:    "module ssh: version 2 was rolled back: a typo; add a new version, or accept that with muster module use ssh 1",
				command: "muster rollout ls ssh",
			}},
		},
		{
			name: "config paused",
			change: func(f *Fleet, r *Records) {
				until := time.Date(2026, 12, 1, 8, 0, 0, 0, time.UTC)
				r.Nodes[0].Pause = &api.ConfigPause{Until: until, Reason: "INC-42", By: "operator:ada", Confirmed: true}
				f.Health.Nodes["n1"] = api.NodeStatus{Outcome: "kept", Withheld: "user:ops"}
			},
			want: []shownItem{{
				kind: "config_paused", object: "node n1", machine: "m001-id",
				text:    "node web01: its configuration is paused until 2026-12-01 08:00:00 UTC by operator:ada: INC-42",
				command: "muster machine config resume web01",
			}},
		},
		{
			name:   "labels lost",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].LostLabels = []string{"team"} },
			want: []shownItem{{
				kind: "labels_lost", object: "node n1", machine: "m001-id",
				text:    "node web01: a restore lost a change to its label team, which counts for no operator's selector until it is set or removed again",
				command: "muster machine label web01 team=VALUE",
			}},
		},
		{
			name:   "clock skew",
			change: func(_ *Fleet, r *Records) { r.Nodes[0].Link.ClockSkewSeconds = -90 * 60 },
			want: []shownItem{{
				kind: "clock_skew", object: "node n1", machine: "m001-id",
				text:    "node web01: its clock is 1 hour 30 minutes behind the control plane's; synchronize it with NTP",
				command: "muster machine show web01",
			}},
		},
		{
			name:   "placement overdue",
			change: func(f *Fleet, _ *Records) { f.Waits = need(api.AttentionPlacementOverdue) },
			want: []shownItem{{
				kind: "placement_overdue", object: "placement p1",
				text:    "module app: it waits",
				command: "muster help",
			}},
		},
		{
			name:   "placement flapping",
			change: func(f *Fleet, _ *Records) { f.Waits = need(api.AttentionPlacementFlapping) },
			want: []shownItem{{
				kind: "placement_flapping", object: "placement p1",
				text:    "module app: it waits",
				command: "muster help",
			}},
		},
		{
			name:   "spread lost",
			change: func(f *Fleet, _ *Records) { f.Notes = need(api.AttentionSpreadLost) },
			want: []shownItem{{
				kind: "spread_lost", object: "placement p1",
				text:    "module app: it waits",
				command: "muster help",
			}},
		},
		{
			name:   "a short wait",
			change: func(f *Fleet, _ *Records) { f.Waits = waited(work.LongWait - time.Second) },
		},
		{
			name: "a long wait during a rollout",
			change: func(f *Fleet, _ *Records) {
				f.Waits, f.Rollouts = waited(work.LongWait), rollout(api.RolloutProgressing)
			},
		},
		{
			name:   "a reboot waits for its window",
			change: func(f *Fleet, _ *Records) { awaitWindow(f) },
		},
		{
			name: "a disk waits while the window is closed",
			change: func(f *Fleet, _ *Records) {
				awaitWindow(f, api.PlanLine{Node: "n1", Disk: "d1", Text: "it is in use", Since: now.Add(-work.LongWait)})
			},
			want: []shownItem{{
				kind: "plan_waiting", object: "node n1", machine: "m001-id",
				text:    "node n1: has been waiting since 2026-05-04 09:50:00 UTC: it is in use; to give up the node, run muster machine remove web01",
				command: "muster machine explain n1",
			}},
		},
		{
			name: "a drain waits while the window is closed",
			change: func(f *Fleet, r *Records) {
				r.Nodes[0].Policy = api.PolicyQuiesce
				awaitWindow(f, api.PlanLine{Node: "n1", Text: "a claim needs it"})
			},
			want: []shownItem{{
				kind: "drain_waiting", object: "node n1", machine: "m001-id",
				text:    "node web01: a claim needs it; to cancel the drain, run muster machine uncordon web01",
				command: "muster machine explain web01",
			}},
		},
		{
			name:   "an old note about a healthy placement",
			change: func(f *Fleet, _ *Records) { f.Notes = waited(work.LongWait) },
		},
		{
			name:   "plan waiting",
			change: func(f *Fleet, _ *Records) { f.Waits = waited(work.LongWait) },
			want: []shownItem{{
				kind: "plan_waiting", object: "placement p1", machine: "m001-id",
				text: "module app: has been waiting since 2026-05-04 09:50:00 UTC: no room; " +
					"if app itself is at fault and you have a corrected version, run muster module add FILE",
				command: "muster machine explain n1",
			}},
		},
		{
			name: "an old note about a placement of unknown health",
			change: func(f *Fleet, _ *Records) {
				f.Notes = waited(work.LongWait)
				f.Health.Placements["p1"] = api.PlacementStatus{Health: api.HealthUnknown}
			},
			want: []shownItem{{
				kind: "plan_waiting", object: "placement p1", machine: "m001-id",
				text: "module app: has been waiting since 2026-05-04 09:50:00 UTC: no room; " +
					"if app itself is at fault and you have a corrected version, run muster module add FILE",
				command: "muster machine explain n1",
			}},
		},
		{
			name:   "storage full",
			change: func(f *Fleet, _ *Records) { f.DiskFull, f.DiskLow = true, true },
			want: []shownItem{{
				kind: "storage_full", object: "control_plane",
				text:    "control plane: its disk is full, so it stores no reports or changes; you can still log in, revoke access and remove images",
				command: "muster doctor",
			}},
		},
		{
			name:   "storage low",
			change: func(f *Fleet, _ *Records) { f.DiskLow = true },
			want: []shownItem{{
				kind: "storage_low", object: "control_plane",
				text:    "control plane: its disk is nearly full, so it writes no images, packages or archives there",
				command: "muster doctor",
			}},
		},
		{
			name:   "recovery mode",
			change: func(f *Fleet, _ *Records) { f.Recovering = true },
			want: []shownItem{{
				kind: "recovery_mode", object: "control_plane",
				text:    "control plane: is in recovery mode because its database went back in time; it serves only operators and delivers nothing",
				command: "muster admin recovery show",
			}},
		},
		{
			name:   "quorum at risk",
			change: func(f *Fleet, _ *Records) { f.Quorums = []api.Quorum{{Name: "r1-ab", Size: 5, Threshold: 3}} },
			want: []shownItem{{
				kind: "quorum_at_risk", object: "quorum r1-ab",
				text:    "quorum r1-ab: margin 0: 3 of 5 members are available, and it takes 3 to unlock disks",
				command: "muster disk encryption status r1-ab",
			}},
		},
		{
			name:   "a quorum of one",
			change: func(f *Fleet, _ *Records) { f.Quorums = []api.Quorum{{Name: "r1-ab", Size: 1, Threshold: 1}} },
		},
		{
			name: "disks locked",
			change: func(f *Fleet, _ *Records) {
				f.Quorums = []api.Quorum{{Name: "r1-ab", Size: 3, Threshold: 2, Margin: 1, Members: []api.QuorumMember{{Locked: []string{"d1"}}}}}
			},
			want: []shownItem{{
				kind: "disks_locked", object: "quorum r1-ab",
				text:    "quorum r1-ab: 1 disk cannot be opened, because too few members answer",
				command: "muster disk encryption status r1-ab",
			}},
		},
		{
			name: "quorum waiting",
			change: func(f *Fleet, _ *Records) {
				f.Quorums = []api.Quorum{{Name: "r1-ab", Changing: true, Next: "add nodes"}}
			},
			want: []shownItem{{
				kind: "quorum_waiting", object: "quorum r1-ab",
				text:    "quorum r1-ab: add nodes",
				command: "muster disk encryption status r1-ab",
			}},
		},
		{
			name:   "a node cannot join a quorum",
			change: func(f *Fleet, _ *Records) { f.Nodes["n1"] = NodeFacts{QuorumObstacle: "no label"} },
			want: []shownItem{{
				kind: "quorum_waiting", object: "node n1", machine: "m001-id",
				text:    "node web01: no label",
				command: "muster disk encryption status",
			}},
		},
		{
			name:   "master key exposed",
			change: func(f *Fleet, _ *Records) { f.KeyExposedTo = []string{"cp1", "cp2"} },
			want: []shownItem{{
				kind: "master_key_exposed", object: "control_plane",
				text:    "control plane: its master key is known to cp1, cp2, which it no longer trusts",
				command: "muster admin master-key rotate",
			}},
		},
		{
			name: "hardware differs",
			change: func(f *Fleet, _ *Records) {
				f.Comparisons = map[string]comparison.Summary{uuidOf(1): {Message: "it has 15 DIMMs"}}
			},
			want: []shownItem{{
				kind: "hardware_differs", object: "node n1", machine: "m001-id",
				text:    "node web01: it has 15 DIMMs",
				command: "muster machine compare web01",
			}},
		},
		{
			name:   "hardware critical",
			change: withConditions(hotCPU, hotCPU),
			want: []shownItem{{
				kind: "hardware_critical", object: "node n1", machine: "m001-id",
				text:    "node web01: CPU1 is hot; check the fans (and 1 more condition)",
				command: "muster machine conditions web01",
			}},
		},
		{
			name:   "hardware warning",
			change: withConditions(api.Condition{Source: api.SourceMemory, Severity: api.SeverityWarning, Message: "errors"}),
			want: []shownItem{{
				kind: "hardware_warning", object: "node n1", machine: "m001-id",
				text:    "node web01: errors",
				command: "muster machine conditions web01",
			}},
		},
		{
			name:   "an acknowledged condition",
			change: withConditions(api.Condition{Source: api.SourceBMC, Acknowledged: new(api.Acknowledgement)}),
		},
		{
			name:   "a first boot has failed",
			change: withConditions(api.Condition{Source: api.SourceInstall, Severity: api.SeverityCritical, Message: "it failed"}),
			want: []shownItem{{
				kind: "setup_failed", object: "node n1", machine: "m001-id",
				text:    "node web01: it failed",
				command: "muster machine conditions web01",
			}},
		},
		{
			name:   "a disk condition that has its own item",
			change: withConditions(api.Condition{Source: api.SourceDisk, Severity: api.SeverityCritical}),
		},
		{
			name: "a disk comes and goes",
			change: withConditions(api.Condition{Source: api.SourceDisk, Severity: api.SeverityCritical, Remedy: "see the status",
				Held: true, Message: "missing (comes and goes; not at the last check)"}),
			want: []shownItem{{
				kind: "hardware_critical", object: "node n1", machine: "m001-id",
				text:    "node web01: missing (comes and goes; not at the last check); look for a loose disk or cable, and acknowledge this after the repair",
				command: "muster machine conditions web01",
			}},
		},
		{
			name:   "faulty nodes within the limit",
			change: func(f *Fleet, _ *Records) { f.Budget.Faulty, f.Budget.FaultyLimit = make([]api.FaultyNode, 1), 1 },
		},
		{
			name:   "faulty limit",
			change: func(f *Fleet, _ *Records) { f.Budget.Faulty, f.Budget.FaultyLimit = make([]api.FaultyNode, 2), 1 },
			want: []shownItem{{
				kind: "faulty_limit", object: "planner",
				text:    "planner: 2 nodes have a critical condition, but the budget lets it avoid only 1; the others still get new placements",
				command: "muster rollout budget show",
			}},
		},
		{
			name: "clock implausible",
			change: func(f *Fleet, _ *Records) {
				f.ClockDoubt = clock.Doubt{Cause: clock.Jumped, Offset: 30 * 24 * time.Hour}
			},
			want: []shownItem{{
				kind: "clock_implausible", object: "control_plane",
				text: "control plane: musterd's clock is 30 days ahead of the last time that it recorded, " +
					"so no record is deleted as expired; correct the system clock and restart musterd, or run muster admin clock confirm if it is right",
				command: "muster admin clock confirm",
			}},
		},
		{
			name: "patch missed",
			change: func(f *Fleet, _ *Records) {
				f.Budget.PatchSelector = "rack=r1"
				f.Budget.MissedPatch = &api.MissedPatch{Window: time.Date(2027, 1, 2, 2, 0, 0, 0, time.UTC), Cause: "planning was stopped"}
			},
			want: []shownItem{{
				kind: "patch_missed", object: "planner",
				text:    "recurring patch: the maintenance window of Sat 2027-01-02 02:00 Z went without its patch: planning was stopped",
				command: "muster machine patch --selector 'rack=r1'",
			}},
		},
		{
			name:   "nodes held",
			change: func(f *Fleet, _ *Records) { f.HeldNodes = 2 },
			want: []shownItem{{
				kind: "nodes_held", object: "control_plane",
				text:    "control plane: holds 2 nodes whose declaration the database lost; a held node receives nothing",
				command: "muster admin recovery show",
			}},
		},
		{
			name: "agent rolled back",
			change: func(f *Fleet, _ *Records) {
				f.Health.Nodes["n1"] = api.NodeStatus{AgentRollback: &resource.AgentRollback{Version: "2.0", Reason: "it crashed", At: time.Unix(0, 0)}}
			},
			want: []shownItem{{
				kind: "agent_rolled_back", object: "node n1", machine: "m001-id",
				text:    "node web01: muster-host 2.0 was rolled back on 1970-01-01 00:00:00 UTC: it crashed; install or declare another version",
				command: "muster machine show web01",
			}},
		},
		{
			name: "control plane behind",
			change: func(f *Fleet, _ *Records) {
				f.Behind = lag.Periods{{Cause: lag.Queue, From: time.Unix(0, 0), Until: time.Unix(60, 0), Delay: 12 * time.Second},
					{Cause: lag.Planning, From: time.Unix(40, 0), Until: time.Unix(60, 0), Delay: 20 * time.Second}}
			},
			want: []shownItem{{
				kind: "control_plane_behind", object: "control_plane",
				text: "control plane: is 12s behind: agents wait for their turn (since 1970-01-01 00:00:00 UTC); " +
					"changes take longer, and nodes get more time to respond; check the CPU and disk of musterd and its database",
				command: "muster doctor",
			}},
		},
		{
			name:   "clock stepped",
			change: func(f *Fleet, _ *Records) { f.ClockStep = 2 * time.Hour },
			want: []shownItem{{
				kind: "clock_stepped", object: "control_plane",
				text: "control plane: its system clock was set and is now 2 hours ahead of the time that musterd keeps; " +
					"correct the system clock, or restart musterd if it is right",
				command: "muster status",
			}},
		},
		{
			name: "delivery failed",
			change: func(f *Fleet, _ *Records) {
				f.Nodes["n1"] = NodeFacts{DeliveryFailure: &api.DeliveryFailure{Error: "no secret"}}
			},
			want: []shownItem{{
				kind: "delivery_failed", object: "node n1", machine: "m001-id",
				text:    "node web01: cannot deliver its declaration: no secret",
				command: "muster machine explain web01",
			}},
		},
		{
			name: "drain waiting",
			change: func(f *Fleet, r *Records) {
				f.Waits = []api.PlanLine{{Node: "n1", Text: "waits"}}
				r.Nodes[0].Policy = api.PolicyQuiesce
			},
			want: []shownItem{{
				kind: "drain_waiting", object: "node n1", machine: "m001-id",
				text:    "node web01: waits; to cancel the drain, run muster machine uncordon web01",
				command: "muster machine explain web01",
			}},
		},
		{
			name:   "a new wait of a node in service",
			change: func(f *Fleet, _ *Records) { f.Waits = []api.PlanLine{{Node: "n1", Text: "waits"}} },
		},
		{
			name:   "a new revocation",
			change: func(f *Fleet, _ *Records) { f.Revocations = []Revocation{{Grant: api.Grant{ChangedAt: f.AsOf}}} },
		},
		{
			name: "revocation overdue",
			change: func(f *Fleet, _ *Records) {
				f.Revocations = []Revocation{{api.Grant{NodeID: "n9", Provider: "mq", ChangedAt: f.AsOf, Attempts: 1, Error: "refused"}, "web09"}}
			},
			want: []shownItem{{
				kind: "revocation_overdue", object: "node n9",
				text: "node web09: its credential at provider mq may still work: refused; " +
					"if the provider's address or password has changed, run muster secret provider add mq --replace",
				command: "muster machine credential ls n9",
			}},
		},
		{
			name:   "a hand-over progresses",
			change: func(f *Fleet, _ *Records) { f.Health.HandOvers = []api.HandOverStatus{{Step: api.HandOverEvacuating}} },
		},
		{
			name: "hand over stalled",
			change: func(f *Fleet, _ *Records) {
				f.Health.HandOvers = []api.HandOverStatus{{Placement: "p1", Name: "db-1", Module: "db", NodeName: "web01",
					Step: api.HandOverEvacuating, Progress: "7 left", Stalled: true}}
			},
			want: []shownItem{{
				kind: "hand_over_stalled", object: "placement p1",
				text:    "module db: db-1 on web01: evacuating (stalled): 7 left",
				command: "muster module explain p1",
			}},
		},
		{
			name: "forget pending",
			change: func(f *Fleet, _ *Records) {
				f.Health.HandOvers = []api.HandOverStatus{{Placement: "p1", Name: "db-1", Module: "db", NodeName: "web01", Step: api.HandOverForgetting}}
			},
			want: []shownItem{{
				kind: "forget_pending", object: "placement p1",
				text:    "module db: db-1 on web01: forgetting",
				command: "muster module explain p1",
			}},
		},
		{
			name: "data left behind",
			change: func(f *Fleet, _ *Records) {
				f.Health.LeftBehind = []api.PlacementData{{Module: "db", Name: "db-1", NodeName: "a"}, {Module: "db", Name: "db-2", NodeName: "b"}}
			},
			want: []shownItem{{
				kind: "data_left_behind", object: "module db",
				text:    "module db: data was left behind by db-1 on a, db-2 on b",
				command: "muster module placements --module db",
			}},
		},
		{
			name: "data waiting",
			change: func(f *Fleet, _ *Records) {
				f.Waits = []api.PlanLine{{Module: "db", Placement: "p1", Need: "db-1 has no copy", Attention: api.AttentionDataWaiting,
					Command: "muster module release p1"}}
			},
			want: []shownItem{{
				kind: "data_waiting", object: "placement p1",
				text:    "module db: db-1 has no copy",
				command: "muster module release p1",
			}},
		},
		{
			name: "a removal waits for data",
			change: func(f *Fleet, r *Records) {
				r.Nodes[0].Policy = api.PolicyGracefulRemove
				f.Waits = []api.PlanLine{{Node: "n1", Text: "db-1 is still needed"},
					{Node: "n1", Module: "db", Placement: "p1", Need: "db-1 has no copy", Attention: api.AttentionDataWaiting,
						Command: "muster module release p1"}}
			},
			want: []shownItem{{
				kind: "data_waiting", object: "placement p1",
				text:    "module db: db-1 has no copy",
				command: "muster module release p1",
			}},
		},
		{
			name: "webhook failing",
			change: func(f *Fleet, _ *Records) {
				f.HookReceivers = []api.Webhook{{Name: "db", Receiver: "https://a", Pending: 1, Failures: 3, Error: "refused"}}
			},
			want: []shownItem{{
				kind: "webhook_failing", object: "module db",
				text:    "module db: its hook to https://a failed 3 times in a row: refused",
				command: "muster module hooks",
			}},
		},
		{
			name: "a hook call was abandoned",
			change: func(f *Fleet, _ *Records) {
				f.HookReceivers = []api.Webhook{{Name: "db", Receiver: "https://a", Failures: 32, Failed: 1}}
			},
			want: []shownItem{{
				kind: "webhook_failing", object: "module db",
				text:    "module db: 1 call of its hook to https://a could not be delivered",
				command: "muster module hooks --state given_up",
			}},
		},
		{
			name:   "webhook events were not delivered",
			change: func(f *Fleet, _ *Records) { f.Webhooks = []api.Webhook{{Name: "chat", Failed: 2}} },
			want: []shownItem{{
				kind: "webhook_failing", object: "webhook chat",
				text:    "webhook chat: 2 events could not be delivered",
				command: "muster webhook deliveries chat --state failed",
			}},
		},
		{
			name: "fence waiting",
			change: func(f *Fleet, _ *Records) {
				f.Waits = []api.PlanLine{{Node: "n9", Module: "cron", Placement: "p1", Need: "cron-1 may run; if it is off",
					Attention: api.AttentionFenceWaiting, Command: "muster machine fence n9"}}
			},
			want: []shownItem{{
				kind: "fence_waiting", object: "node n9",
				text:    "module cron: cron-1 may run; if it is off",
				command: "muster machine fence n9",
			}},
		},
		{
			name: "erasure failed",
			change: func(f *Fleet, _ *Records) {
				f.FailedErasures = []api.Erasure{{ID: "e1", ErasurePlan: api.ErasurePlan{Disk: api.Disk{Serial: "S1"}}, Problem: "bad sector"}}
			},
			want: []shownItem{{
				kind: "erasure_failed", object: "erasure e1",
				text:    "disk S1: is not erased: bad sector",
				command: "muster disk erasure show e1",
			}},
		},
		{
			name: "name reported",
			change: func(_ *Fleet, r *Records) {
				r.Registrations[0].Warnings = []api.InventoryWarning{{Source: api.SourceHostname, Pending: "db1"}}
			},
			want: []shownItem{{
				kind: "name_reported", object: "node n1", machine: "m001-id",
				text:    "node web01: reports the hostname db1, which selects nothing yet; accept it, or rename the node to its current name",
				command: "muster machine set n1 --name db1",
			}},
		},
		{
			name:   "two machines report one NIC",
			change: func(_ *Fleet, r *Records) { r.Machines[0].Case, r.Machines[0].Reason = "nic_twice", "a NIC of web02" },
			want: []shownItem{{
				kind: "conflict", object: "node n1", machine: "m001-id",
				text:    "node web01: identity anomaly: a NIC of web02",
				command: "muster machine show m001-id",
			}},
		},
		{
			name:   "updates unrelated to security",
			change: withSoftware(api.SoftwareSummary{UpdatesChecked: true, SecuritySource: true, RefreshedAt: now, UpdateCount: 1}),
		},
		{
			name:   "security updates",
			change: withSoftware(api.SoftwareSummary{UpdatesChecked: true, SecuritySource: true, SecurityUpdates: 2}),
			want: []shownItem{{
				kind: "security_updates", object: "software security_updates=yes",
				text:    "node web01: security updates are pending",
				command: "muster machine software -l security_updates=yes",
			}},
		},
		{
			name:   "security updates are blocked",
			change: withSoftware(api.SoftwareSummary{SecurityUpdates: 1, SecurityBlocks: []api.UpdateBlock{api.UpdateKeptBack}}),
			want: []shownItem{{
				kind: "security_updates", object: "software security_updates=yes",
				text:    "node web01: security updates are pending, and some are blocked on web01: kept back",
				command: "muster machine software -l security_updates=yes",
			}},
		},
		{
			name:   "automatic updates without windows",
			change: withSoftware(api.SoftwareSummary{AutomaticUpdates: api.UnattendedUpgrades}),
		},
		{
			name: "automatic updates",
			change: func(f *Fleet, r *Records) {
				withSoftware(api.SoftwareSummary{AutomaticUpdates: api.UnattendedUpgrades})(f, r)
				f.Budget.Windows = api.MaintenanceWindows{{Start: "02:00"}}
			},
			want: []shownItem{{
				kind: "automatic_updates", object: "software",
				text: "node web01: unattended-upgrades also installs updates on web01, " +
					"outside the maintenance windows and without a drain; run systemctl disable --now apt-daily-upgrade.timer there",
				command: "muster machine software",
			}},
		},
		{
			name:   "updates unknown",
			change: withSoftware(api.SoftwareSummary{FailingSince: now.Add(-7 * time.Hour), RefreshError: "no mirror"}),
			want: []shownItem{{
				kind: "updates_unknown", object: "software",
				text:    "node web01: new updates are not found; on web01: no mirror",
				command: "muster machine software",
			}},
		},
		{
			name:   "no security source",
			change: withSoftware(api.SoftwareSummary{UpdatesChecked: true}),
			want: []shownItem{{
				kind: "no_security_source", object: "software security_updates=unknown",
				text:    "node web01: no package source marks security updates; add the distribution's security archive",
				command: "muster machine software -l security_updates=unknown",
			}},
		},
		{
			name:   "reboot needed",
			change: withSoftware(api.SoftwareSummary{RebootReasons: []string{"a newer kernel"}}),
			want: []shownItem{{
				kind: "reboot_needed", object: "software reboot_needed=yes",
				text:    "node web01: installed updates take effect only after a reboot",
				command: "muster machine software -l reboot_needed=yes",
			}},
		},
		{
			name: "image outdated",
			change: func(f *Fleet, _ *Records) {
				f.Policy.EnrollmentImage.Digest = "d1"
				f.Images = []api.Image{{Name: "image", Digest: "d1"}, {Name: "unused", Digest: "d2"}}
				outdated := api.ImageUpdates{Updates: []api.PackageUpdate{{Name: "openssl"}}}
				f.ImageUpdates = map[string]api.ImageUpdates{"d1": outdated, "d2": outdated}
			},
			want: []shownItem{{
				kind: "image_outdated", object: "image d1",
				text:    "image image: has 1 outdated package, and is used for enrollment; rebuild it",
				command: "muster image show image",
			}},
		},
		{
			name:   "guest stopped",
			change: func(f *Fleet, _ *Records) { f.Target.Guests = []api.Guest{{Module: "vm", Name: "vm-1", Stopped: true}} },
			want: []shownItem{{
				kind: "guest_stopped", object: "module vm",
				text:    "guest vm-1: was stopped by an operator",
				command: "muster module start vm-1",
			}},
		},
		{
			name:   "planning stopped",
			change: func(f *Fleet, _ *Records) { f.Stopped = "ada: maintenance" },
			want: []shownItem{{
				kind: "planning_stopped", object: "planner",
				text:    "planner: stopped by ada: maintenance",
				command: "muster admin blueprint enable",
			}},
		},
		{
			name:   "plan refused",
			change: func(f *Fleet, _ *Records) { f.Refused = []api.PlanLine{{Module: "app", Text: "no room"}} },
			want: []shownItem{{
				kind: "plan_refused", object: "module app",
				text:    "module app: no room",
				command: "muster rollout plan",
			}},
		},
		{
			name: "guest lost",
			change: func(f *Fleet, _ *Records) {
				f.Target.Guests = []api.Guest{{Module: "vm", Name: "vm-1", Lost: "with node web2"},
					{Module: "vm", Name: "vm-2", Lost: "with node web2", Retired: true}, {Module: "other"}}
				f.Refused = []api.PlanLine{{Module: "vm", Guest: "vm-1", Text: "vm-1 was lost"}}
			},
			want: []shownItem{{
				kind: "guest_lost", object: "module vm",
				text:    "guest vm-1: was lost with node web2, and so were its local disks; for an empty guest, remove its module and add it again",
				command: "muster module rm vm --wait",
			}},
		},
		{
			name: "a guest was lost during a migration",
			change: func(f *Fleet, _ *Records) {
				f.Target.Nodes[0].Hostname = "web01"
				f.Target.Guests = []api.Guest{{Module: "vm", Name: "vm-1"}, {Module: "vm", Name: "vm-2", Placement: "p9", Lost: "with node web2",
					Migration: &api.MigrationAttempt{SourceLost: true, Source: api.MigrationEnd{Placement: "p9"}, Destination: api.MigrationEnd{Node: "n1"}}}}
			},
			want: []shownItem{{
				kind: "guest_lost", object: "module vm",
				text: "guest vm-2: was lost with node web2, and so were its local disks; if its migration to " + api.NodeTitle("n1", "web01",
					"") + " left a copy, the agent's log there names the directory; " +
					"for an empty guest, lower the replicas in its module and raise them again",
				command: "muster module show vm -o yaml",
			}},
		},
		{
			name: "a placed guest is stuck",
			change: func(f *Fleet, _ *Records) {
				f.Refused = []api.PlanLine{{Module: "vm", Guest: "vm-1", Placement: "p9", Text: "no room"}}
			},
			want: []shownItem{{
				kind: "guest_stuck", object: "placement p9",
				text:    "guest vm-1: no room",
				command: "muster module explain p9",
			}},
		},
		{
			name:   "guest stuck",
			change: func(f *Fleet, _ *Records) { f.Refused = []api.PlanLine{{Module: "vm", Guest: "vm-1", Text: "no room"}} },
			want: []shownItem{{
				kind: "guest_stuck", object: "module vm",
				text:    "guest vm-1: no room",
				command: "muster rollout plan",
			}},
		},
		{
			name:   "awaiting approval",
			change: func(_ *Fleet, r *Records) { awaitSetup(r) },
			want: []shownItem{{
				kind: "awaiting_approval", object: "machine m001-id", machine: "m001-id",
				text:    "machine web01: awaiting approval of its setup",
				command: "muster machine approve SN98",
			}},
		},
		{
			name:   "a serial number is unsafe in a command",
			change: func(_ *Fleet, r *Records) { awaitSetup(r).Serial = "--yes" },
			want: []shownItem{{
				kind: "awaiting_approval", object: "machine m001-id", machine: "m001-id",
				text:    "machine web01: awaiting approval of its setup",
				command: "muster machine approve " + uuidOf(1),
			}},
		},
		{
			name:   "a machine has not reported its disks",
			change: func(_ *Fleet, r *Records) { awaitSetup(r).SurveyedAt = nil },
			want: []shownItem{{
				kind: "awaiting_approval", object: "machine m001-id", machine: "m001-id",
				text:    "machine web01: awaiting setup, but it has yet to report its disks",
				command: "muster boot explain SN98",
			}},
		},
		{
			name:   "a node that was just set up",
			change: setUpAgo(time.Minute),
		},
		{
			name:   "a node never connects after its setup",
			change: setUpAgo(time.Hour),
			want: []shownItem{{
				kind: "node_disconnected", object: "node n1", machine: "m001-id",
				text:    "node web01: its agent has never connected; unavailable with it: app-1",
				command: "muster machine explain web01",
			}},
		},
		{
			name:   "a node is rebooting",
			change: needsRebootAt(api.RebootRebooting),
		},
		{
			name:   "a needed reboot is pending in a rollout",
			change: needsRebootAt(api.RebootPending),
			want: []shownItem{{
				kind: "reboot_needed", object: "software reboot_needed=yes",
				text:    "node web01: installed updates take effect only after a reboot",
				command: "muster machine software -l reboot_needed=yes",
			}},
		},
		{
			name:   "setup failed",
			change: func(_ *Fleet, r *Records) { awaitSetup(r).LastSetupError = "no disk" },
			want: []shownItem{{
				kind: "setup_failed", object: "machine m001-id", machine: "m001-id",
				text:    "machine web01: setup failed: no disk",
				command: "muster machine logs --setup SN98",
			}},
		},
		{
			name: "a new machine is in conflict",
			change: func(_ *Fleet, r *Records) {
				r.Machines = append(r.Machines, api.Machine{ID: "new", State: api.MachineConflict, Serial: "B", Reason: "same UUID"})
			},
			want: []shownItem{{
				kind: "conflict", object: "machine new", machine: "new",
				text:    "machine B: identity conflict: same UUID",
				command: "muster machine show new",
			}},
		},
	} {
		f, r := healthyFleet(1)
		c.change(&f, &r)
		var got []shownItem
		for _, item := range New(f, r).Status(api.StatusFilter{}).Attention {
			got = append(got, show(item))
			covered[item.Kind] = true
		}
		expect.Equal(t, c.name+": the attention items", got, c.want)
	}
	expect.Equal(t, "the kinds that are tested", slices.Sorted(maps.Keys(covered)), slices.Sorted(slices.Values(api.AttentionKinds)))
}

func TestAttentionKindsAreOrderedBySeverity(t *testing.T) {
	severities := []api.Severity{api.SeverityCritical, api.SeverityWarning, api.SeverityInfo}
	bySeverity := func(a, b api.AttentionKind) int {
		return slices.Index(severities, a.Severity()) - slices.Index(severities, b.Severity())
	}
	want := slices.SortedStableFunc(slices.Values(api.AttentionKinds), bySeverity)
	expect.Equal(t, "api.AttentionKinds", api.AttentionKinds[:], want)
}

// troubledFleet returns 25 disconnected nodes, of which the last also misses a disk. Planning is stopped.
func troubledFleet() *Snapshot {
	f, r := healthyFleet(25)
	for _, n := range r.Nodes {
		n.Link.Linked = false
	}
	f.Nodes["n25"].Disks[0].MissingSince = &now
	f.Stopped = "ada"
	return New(f, r)
}

// The status lists the most severe items first, and at most ten of one kind unless All is set. The totals always count every
// item.
func TestAttentionIsOrderedAndBounded(t *testing.T) {
	s := troubledFleet()
	got := s.Status(api.StatusFilter{})
	expect.Len(t, "the items (the disk, ten nodes and the planner)", got.Attention, 12)
	expect.Equal(t, "the kind of the first item", got.Attention[0].Kind, api.AttentionDiskMissing)
	expect.Equal(t, "the subject of the second item", got.Attention[1].Subject, "node web01")
	expect.Equal(t, "the kind of the last item", got.Attention[11].Kind, api.AttentionPlanningStopped)
	expect.Equal(t, "the totals", got.AttentionTotals, map[string]int{"disk_missing": 1, "node_disconnected": 25, "planning_stopped": 1})
	expect.Len(t, "the items with All", s.Status(api.StatusFilter{All: true}).Attention, 27)
}

// The node web25 is disconnected and misses a disk. Its view counts both items, and shows the missing disk.
func TestMachineShowsItsMostSevereItem(t *testing.T) {
	view := listViews(t, troubledFleet(), api.MachineViewFilter{Search: "web25"})[0]
	expect.Equal(t, "the number of items", view.AttentionCount, 2)
	expect.Equal(t, "the item that is shown", view.Attention.Kind, api.AttentionDiskMissing)
}
