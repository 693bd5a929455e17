package status

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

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
		{ID: "d1", Disk: api.Disk{Serial: "S1", Size: 2e9}, Policy: api.DiskPolicyInService, State: api.DiskInService, Member: member, Health: worn, Slot: "bay 1"}}}}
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

func TestAcknowledgedDiskWarningLeavesTheStatus(t *testing.T) {
	disk := api.NodeDisk{ID: "d1", Disk: api.Disk{WWN: "0x5000c500a1b2c3d4"}}
	f := fleetFacts{Fleet: Fleet{Nodes: map[string]NodeFacts{"n1": {Disks: []api.NodeDisk{disk}}}}}
	c := api.Condition{Source: api.SourceDisk, Key: condition.DiskKey(disk, nil)}
	for want, acknowledged := range map[int]*api.Acknowledgement{3: nil, 2: {}} {
		var l itemList
		l.add(api.AttentionDiskWarning, diskSubject(disk.Disk, "", "d1"), "", "")
		l.add(api.AttentionDiskFailing, diskSubject(disk.Disk, "", "d1"), "", "")
		l.add(api.AttentionDiskWarning, diskSubject(disk.Disk, "", "d2"), "", "")
		c.Acknowledged = acknowledged
		if f.dropAcknowledgedWarnings(&l, "n1", []api.Condition{c}); len(l) != want {
			t.Errorf("acknowledged %v: %+v", acknowledged != nil, l)
		}
	}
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
		r.Registrations[0].SetupAttempt, r.Nodes[0].Link, r.Nodes[0].CreatedAt = 1, nil, now.Add(-d)
	}
}

// needsRebootAt gives node n1 a newer kernel, and a step in a rollout.
func needsRebootAt(step api.RebootStep) func(*Fleet, *Records) {
	return func(f *Fleet, r *Records) {
		withSoftware(api.SoftwareSummary{RebootReasons: []string{"a newer kernel"}})(f, r)
		f.Target.Rollouts = []api.Rollout{{Kind: api.RolloutReboot, State: api.RolloutProgressing, Nodes: []api.RolloutNode{{ID: "n1", Step: step}}}}
	}
}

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
	longWaitItem := "plan_waiting|placement p1|m001-id|module app: has been waiting since " + now.Add(-work.LongWait).UTC().Format(time.DateTime) +
		" UTC: no room; if app itself is at fault and you have a corrected version, run muster module add FILE|muster machine explain n1"
	awaitWindow := func(f *Fleet, others ...api.PlanLine) {
		f.Target.Rollouts = []api.Rollout{{ID: "ro", Kind: api.RolloutReboot, State: api.RolloutProgressing, Nodes: []api.RolloutNode{{ID: "n1", Step: api.RebootPending}}}}
		f.Rollouts = f.Target.Rollouts
		f.Waits = append([]api.PlanLine{{Node: "n1", Text: "the window is closed", Since: now.Add(-work.LongWait)}}, others...)
	}
	awaitSetup := func(r *Records) *api.Registration {
		r.Nodes, r.Registrations[0].State, r.Registrations[0].SurveyedAt = nil, api.AwaitingSetup, &now
		return &r.Registrations[0]
	}
	covered := map[api.AttentionKind]bool{}
	for _, c := range []struct {
		change func(f *Fleet, r *Records)
		want   string // kind|object|machine|subject: message|command
	}{
		{func(*Fleet, *Records) {}, ""},
		{func(f *Fleet, _ *Records) {
			withPower(f, api.PowerOff, now)
			f.Nodes["n1"], f.Target.Nodes[0].Hostname = NodeFacts{Unreachable: true}, "web01"
			f.Health.Modules["app"], f.Health.Placements["p1"] = api.ModuleStatus{Desired: 1}, api.PlacementStatus{Health: api.HealthUnknown}
		}, "module_down|module app||module app: has no available placement: app-1 is on web01, which is out of contact|muster machine explain web01\n" +
			"node_disconnected|node n1|m001-id|node web01: disconnected since 2026-05-04 10:00:00 UTC; it is powered off; it took down app|" +
			"muster machine explain web01"},
		{func(f *Fleet, _ *Records) {
			f.Health.Modules["app"] = api.ModuleStatus{Desired: 3, Healthy: 1, Minimum: 2}
		},
			"below_minimum|module app||module app: below its minimum of 2: 1 of 3 placements healthy|muster module placements --module app"},
		{func(f *Fleet, _ *Records) { f.Health.Modules["db"] = api.ModuleStatus{Desired: 3, Minimum: 2} },
			"below_minimum|module db||module db: below its minimum of 2: 0 of 3 placements healthy|muster rollout plan"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{Pool: "degraded", PoolNeedsAttention: true}
		},
			"pool_unhealthy|node n1|m001-id|node web01: its pool is degraded|muster machine inventory --profile web01"},
		{func(f *Fleet, _ *Records) { f.Nodes["n1"].Disks[0].MissingSince = &now },
			"disk_missing|disk d1|m001-id|disk d1: no longer visible to node web01|muster disk explain d1"},
		{func(f *Fleet, _ *Records) {
			f.Storage = failingDisk(false)
			f.Storage["n1"].Disks[0].Health.Condition = api.DiskWarning
		}, "disk_warning|disk d1|m001-id|disk S1: warning in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: " +
			"worn|muster disk remove S1"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{Scrub: &api.Scrub{DueAt: now.AddDate(0, -1, 0), Problem: "it is paused"}}
		}, "scrub_overdue|node n1|m001-id|node web01: the scrub of its pool is overdue: none has finished yet; " +
			"the one due 2026-04-04 waits: it is paused|muster machine inventory --profile web01"},
		{func(f *Fleet, _ *Records) {
			late, facts := api.Scrub{DueAt: now.AddDate(0, -1, 0), Running: true}, f.Nodes["n1"]
			facts.DiskScrubs = map[string]api.Scrub{"/srv/a": {DueAt: now}, "/srv/b": late, "/srv/c": late}
			f.Nodes["n1"] = facts
		}, "scrub_overdue|node n1|m001-id|node web01: the scrub of /srv/b is overdue: none has finished yet; " +
			"one is running (and 1 more overdue scrub)|muster machine inventory --profile web01"},
		{func(f *Fleet, _ *Records) { f.Storage = failingDisk(false) },
			"disk_failing|disk d1|m001-id|disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn|muster disk remove S1"},
		{func(f *Fleet, _ *Records) {
			f.Storage = failingDisk(true, spare("small", 1e9), spare("$(reboot)", 2e9), spare("large", 4e9), spare("fits", 3e9))
		}, "disk_failing|disk d1|m001-id|disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn|muster disk replace S1 --by fits"},
		{func(f *Fleet, _ *Records) { f.Storage = failingDisk(true, spare("small", 1e9)) },
			"disk_failing|disk d1|m001-id|disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: worn; attach a blank disk at least as large (2 GB)|muster disk replace S1 --by NEW_DISK"},
		{func(f *Fleet, r *Records) {
			f.Storage, r.Nodes[0].Policy = failingDisk(true, spare("fits", 3e9)), api.PolicyGracefulRemove
		}, "disk_failing|disk d1|m001-id|disk S1: failing in node web01 (slot bay 1) as of 2026-05-04 10:00 UTC: " +
			"worn; the node is being removed, so the disk cannot be replaced|muster machine explain web01"},
		{func(f *Fleet, _ *Records) {
			u := spare("U", 1e9)
			u.Health = worn
			f.Storage = map[string]Storage{"n1": {Unadopted: []api.UnadoptedDisk{u}}}
		}, "unused_disk_failing|node n1|m001-id|disk U: failing in node web01 as of 2026-05-04 10:00 UTC: worn; muster does not use it|muster disk ls --unadopted --node web01"},
		{func(f *Fleet, _ *Records) {
			u := spare("U", 1e9)
			u.Health, u.PreviousDiskID = worn, "d0"
			f.Storage = map[string]Storage{"n1": {Unadopted: []api.UnadoptedDisk{u}}}
		}, "unused_disk_failing|node n1|m001-id|disk U: failing in node web01 as of 2026-05-04 10:00 UTC: worn; it is no longer used, so pull it once it is erased|muster disk erase web01 U"},
		{func(f *Fleet, _ *Records) {
			f.Rollouts, f.Refused = rollout(api.RolloutHalted), []api.PlanLine{{Rollout: "ro", Reason: api.PlanRolloutHalted}}
		}, "rollout_halted|rollout ro||rollout of app version 2: halted: reason; " +
			"once the cause is fixed, run muster rollout resume app|muster rollout status app"},
		{func(f *Fleet, _ *Records) { f.Rollouts = rollout(api.RolloutStalled) }, "rollout_stalled|rollout ro||rollout of app version 2: stalled: reason; " +
			"to give up the module, run muster module rm app|muster rollout status app"},
		{func(f *Fleet, _ *Records) { f.Rollouts = rollout(api.RolloutPaused) }, "rollout_paused|rollout ro||rollout of app version 2: paused: reason; " +
			"to continue, run muster rollout resume app|muster rollout status app"},
		{func(f *Fleet, _ *Records) { f.Rollouts = rollout(api.RolloutProgressing) }, ""},
		{func(f *Fleet, _ *Records) {
			f.Booters[0].LastSeen, f.Booters[0].Errors = new(now.Add(-time.Hour)), []string{"old"}
		},
			"booter_down|booter b1||booter b1: silent; machines that depend on it cannot boot|muster boot booter ls"},
		{func(f *Fleet, _ *Records) {
			f.Booters[0].Offline, f.Booters[0].Errors = true, []string{"interface b0 is down"}
		},
			"booter_down|booter b1||booter b1: offline: interface b0 is down|muster boot booter ls"},
		{func(f *Fleet, _ *Records) { f.Booters[0].Errors = []string{"disk full"} }, "booter_error|booter b1||booter b1: disk full|muster boot booter ls"},
		{func(f *Fleet, _ *Records) { f.Booters[0].Loops = []api.LoopingMachine{{MAC: macOf(1)}} },
			"boot_loop|boot_record 52:54:00:00:00:01|m001-id|machine 52:54:00:00:00:01: stuck in a boot loop|muster boot explain 52:54:00:00:00:01"},
		{func(f *Fleet, _ *Records) { f.Booters[0].Loops = []api.LoopingMachine{{MAC: macOf(9)}} },
			"boot_loop|boot_record 52:54:00:00:00:09||machine 52:54:00:00:00:09: stuck in a boot loop|muster boot explain 52:54:00:00:00:09"},
		{func(_ *Fleet, r *Records) {
			r.Nodes[0].Link.Image.Digest, r.BootRecords[0].State = "sha256:1", api.BootDecommissioned
		},
			"cannot_boot|node n1|m001-id|node web01: cannot boot again: it boots only from the network, and its NIC 52:54:00:00:00:01 is decommissioned " +
				"and can only boot the rescue image; run muster boot enable 52:54:00:00:00:01 to serve it again|muster boot explain 52:54:00:00:00:01"},
		{func(f *Fleet, _ *Records) {
			f.Nodes = map[string]NodeFacts{"n1": {LocalBoot: &api.LocalBoot{Problem: "the firmware has no room for a boot entry"}}}
		},
			"cannot_boot|node n1|m001-id|node web01: may not boot without a booter: the firmware has no room for a boot entry|muster machine show web01"},
		{func(f *Fleet, _ *Records) {
			f.Networks = []api.NetworkUsage{{Name: "a"}, {Name: "b", Note: "no address is free"}}
		},
			"boot_limit|boot_policy ||network b: no address is free|muster boot networks"},
		{func(f *Fleet, _ *Records) {
			f.Quotas = []api.DiscoveryQuota{{Name: "machines", Cap: 5}, {Name: "NICs", Booter: "b1", Used: 5, Cap: 5, Note: "limit reached"}}
		}, "boot_limit|booter b1||booter b1: 5 of 5 NICs; limit reached|muster boot limits"},
		{func(f *Fleet, r *Records) {
			r.BootRecords[0].Conflict = &api.BootConflict{Reason: "another UUID", Expires: f.AsOf.Add(time.Second)}
		}, "conflict|boot_record 52:54:00:00:00:01|m001-id|machine web01: identity conflict: another UUID; nothing was changed|" +
			"muster boot explain 52:54:00:00:00:01"},
		{func(f *Fleet, r *Records) { r.BootRecords[0].Conflict = &api.BootConflict{Expires: f.AsOf} }, ""},
		{func(f *Fleet, _ *Records) {
			f.Nodes = map[string]NodeFacts{"n1": {QuorumConflict: "it claims epoch 9"}}
		},
			"conflict|node n1|m001-id|node web01: quorum conflict: it claims epoch 9|muster machine logs web01"},
		{func(f *Fleet, _ *Records) { f.Policy.EnrollmentImage = nil },
			"no_enrollment_image|boot_policy ||boot policy: no enrollment image is set, so new machines cannot boot|muster boot policy set --enrollment-image IMAGE"},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link.Linked = false },
			"node_disconnected|node n1|m001-id|node web01: disconnected since 2026-05-04 10:00:00 UTC; unavailable with it: app-1|muster machine explain web01"},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link, r.Nodes[0].Hostname = nil, "$(reboot)" },
			"node_disconnected|node n1|m001-id|node n1: its agent has never connected; unavailable with it: app-1|muster machine explain n1"},
		{func(_ *Fleet, r *Records) {
			r.Nodes[0].Link, r.Nodes[0].LastSeen, r.Nodes[0].CreatedAt = nil, &now, now
		},
			"node_disconnected|node n1|m001-id|node web01: its agent has never connected; unavailable with it: app-1|muster machine explain web01"},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link, r.Nodes[0].LastSeen = nil, &now }, ""}, // it sends only heartbeats
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link, r.Nodes[0].LastSeen = nil, new(now.Add(-time.Hour)) },
			"node_disconnected|node n1|m001-id|node web01: disconnected since 2026-05-04 09:00:00 UTC; unavailable with it: app-1|muster machine explain web01"},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Held = api.Disabled },
			"node_disconnected|node n1|m001-id|node web01: receives no updates because its registration is disabled|muster machine explain " + uuidOf(1)},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link.Linked, r.Nodes[0].State = false, api.NodeQuiesced }, ""},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link.Linked, r.Nodes[0].Policy = false, api.PolicyExpunged }, ""},
		{func(f *Fleet, _ *Records) {
			f.Health.Placements["p1"] = api.PlacementStatus{Health: api.Unhealthy, Reason: "connection refused"}
		},
			"placement_unhealthy|placement p1|m001-id|module app: unhealthy on web01: connection refused|muster module explain app-1"},
		{func(f *Fleet, _ *Records) {
			f.Health.Modules = map[string]api.ModuleStatus{"app": {Desired: 3, Minimum: 2, Returning: 3}}
		}, "module_returning|module app||module app: 3 of 3 placements have yet to report or to start after a restart|muster module placements --module app"},
		{func(f *Fleet, _ *Records) {
			AddWarnings(&f.Health, f.Target, map[string][]api.PlacementHealth{"n1": {{ID: "p1", Healthy: true, WarningsPending: true,
				Warnings: []api.Warning{{Level: api.LevelError, Code: "FULL", Text: "add a disk", Since: now}}}}})
		}, "module_warning|module app||module app: warning UNCHECKED from app-1 since 2026-05-04 10:00:00 UTC: " +
			"it had warnings before a restart, and the module's warnings command has not answered since|muster module explain app-1"},
		{func(f *Fleet, _ *Records) {
			f.ExposedSecrets = map[string]api.SecretExposure{"key": {Nodes: []string{"web2"}, Changed: true}}
		}, "secret_exposed|secret key||secret key: was changed, but placements still use a value that is known to web2, " +
			"which muster no longer trusts; complete their rollout|muster rollout ls"},
		{func(f *Fleet, _ *Records) {
			AddWarnings(&f.Health, f.Target, map[string][]api.PlacementHealth{"n1": {{ID: "p1", Warnings: []api.Warning{
				{Level: api.LevelError, Code: "FULL", Text: "add a disk", Since: now}, {Level: api.LevelWarning, Code: "SLOW", Text: "wait", Since: now}}}}})
		}, "module_error|module app||module app: error FULL from app-1 since 2026-05-04 10:00:00 UTC: add a disk|muster module explain app-1\n" +
			"module_warning|module app||module app: warning SLOW from app-1 since 2026-05-04 10:00:00 UTC: wait|muster module explain app-1"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{Outcome: resource.OutcomeFailed, Cause: "package:chrony"}
		},
			"apply_failed|node n1|m001-id|node web01: last apply: failed (package:chrony)|muster machine config report web01"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{Reverted: "reverted the change to module ssh"}
		},
			"apply_failed|node n1|m001-id|node web01: reverted the change to module ssh|muster machine config report web01 --now"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{Outcome: "ok", RecurringDrift: "file:/etc/motd"}
		},
			"recurring_drift|node n1|m001-id|node web01: something outside muster keeps changing file:/etc/motd; find and stop it, and then apply again|" +
				"muster machine config report web01 --now"},
		{func(f *Fleet, _ *Records) { f.Health.Nodes["n1"] = api.NodeStatus{Unreleased: "file:/a b"} },
			"apply_failed|node n1|m001-id|node web01: its agent cannot confirm that file:/a b is removed or stopped; repair the cause, " +
				"which muster machine config report shows, or give it up|muster machine config resolve web01 'file:/a b' forget"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{Jobs: []api.Job{
				{Ref: "file:/old", Text: "downloading", Since: f.AsOf.Add(-time.Minute)},
				{Ref: "file:/new", Text: "downloading", Since: f.AsOf.Add(-time.Second)},
			}}
		}, "job_slow|node n1|m001-id|node web01: file:/old: downloading|muster machine config report web01"},
		{func(f *Fleet, _ *Records) {
			f.UnrequestedReboots = map[string][]time.Time{"n1": {time.Date(2027, 1, 5, 3, 12, 0, 0, time.UTC)}}
		}, "unrequested_reboot|node n1|m001-id|node web01: rebooted without a request from muster, and was back at 2027-01-05 03:12 UTC|" +
			"muster machine logs web01 --previous"},
		{func(f *Fleet, _ *Records) { f.Health.Nodes["n1"] = api.NodeStatus{Withheld: "user:ops"} },
			"access_withheld|node n1|m001-id|node web01: its declaration gives user:ops access that a later change revoked, so the agent withholds it; declare a new version, with or without that access|muster machine config report web01"},
		{func(f *Fleet, _ *Records) {
			f.Target = &api.Blueprint{Rollouts: []api.Rollout{
				{Module: "fw", To: api.Revision{Version: 3}, Undone: &api.UndoneVersion{Version: 2, Unaccepted: true, Reason: "corrected since"}},
				{Module: "ntp", To: api.Revision{Version: 1}, Undone: &api.UndoneVersion{Version: 2}},
				{Module: "ssh", To: api.Revision{Version: 1}, Undone: &api.UndoneVersion{Version: 2, Unaccepted: true, Reason: "a typo"}},
			}}
		}, "module_rolled_back|module ssh||module ssh: version 2 was rolled back: a typo; add a new version, or accept that with muster module use ssh 1|muster rollout ls ssh"},
		{func(f *Fleet, r *Records) {
			until := time.Date(2026, 12, 1, 8, 0, 0, 0, time.UTC)
			r.Nodes[0].Pause = &api.ConfigPause{Until: until, Reason: "INC-42", By: "operator:ada", Confirmed: true}
			f.Health.Nodes["n1"] = api.NodeStatus{Outcome: "kept", Withheld: "user:ops"}
		},
			"config_paused|node n1|m001-id|node web01: its configuration is paused until 2026-12-01 08:00:00 UTC by operator:ada: INC-42|" +
				"muster machine config resume web01"},
		{func(_ *Fleet, r *Records) { r.Nodes[0].LostLabels = []string{"team"} },
			"labels_lost|node n1|m001-id|node web01: a restore lost a change to its label team, which counts for no operator's selector until it is set or removed again|muster machine label web01 team=VALUE"},
		{func(_ *Fleet, r *Records) { r.Nodes[0].Link.ClockSkewSeconds = -90 * 60 },
			"clock_skew|node n1|m001-id|node web01: its clock is 1 hour 30 minutes behind the control plane's; synchronize it with NTP|muster machine show web01"},
		{func(f *Fleet, _ *Records) { f.Waits = need(api.AttentionPlacementOverdue) }, "placement_overdue|placement p1||module app: it waits|muster help"},
		{func(f *Fleet, _ *Records) { f.Waits = need(api.AttentionPlacementFlapping) }, "placement_flapping|placement p1||module app: it waits|muster help"},
		{func(f *Fleet, _ *Records) { f.Notes = need(api.AttentionSpreadLost) }, "spread_lost|placement p1||module app: it waits|muster help"},
		{func(f *Fleet, _ *Records) { f.Waits = waited(work.LongWait - time.Second) }, ""},
		{func(f *Fleet, _ *Records) {
			f.Waits, f.Rollouts = waited(work.LongWait), rollout(api.RolloutProgressing)
		}, ""},
		{func(f *Fleet, _ *Records) { awaitWindow(f) }, ""},
		{func(f *Fleet, _ *Records) {
			awaitWindow(f, api.PlanLine{Node: "n1", Disk: "d1", Text: "it is in use", Since: now.Add(-work.LongWait)})
		}, "plan_waiting|node n1|m001-id|node n1: has been waiting since 2026-05-04 09:50:00 UTC: it is in use; " +
			"to give up the node, run muster machine remove web01|muster machine explain n1"},
		{func(f *Fleet, r *Records) {
			r.Nodes[0].Policy = api.PolicyQuiesce
			awaitWindow(f, api.PlanLine{Node: "n1", Text: "a claim needs it"})
		}, "drain_waiting|node n1|m001-id|node web01: a claim needs it; to cancel the drain, run muster machine uncordon web01|muster machine explain web01"},
		{func(f *Fleet, _ *Records) { f.Notes = waited(work.LongWait) }, ""},
		{func(f *Fleet, _ *Records) { f.Waits = waited(work.LongWait) }, longWaitItem},
		{func(f *Fleet, _ *Records) {
			f.Notes, f.Health.Placements["p1"] = waited(work.LongWait), api.PlacementStatus{Health: api.HealthUnknown}
		}, longWaitItem},
		{func(f *Fleet, _ *Records) { f.DiskFull, f.DiskLow = true, true },
			"storage_full|control_plane ||control plane: its disk is full, so it stores no reports or changes; " +
				"you can still log in, revoke access and remove images|muster doctor"},
		{func(f *Fleet, _ *Records) { f.DiskLow = true },
			"storage_low|control_plane ||control plane: its disk is nearly full, so it writes no images, packages or archives there|muster doctor"},
		{func(f *Fleet, _ *Records) { f.Recovering = true },
			"recovery_mode|control_plane ||control plane: is in recovery mode because its database went back in time; it serves only operators and delivers nothing|muster admin recovery show"},
		{func(f *Fleet, _ *Records) { f.Quorums = []api.Quorum{{Name: "r1-ab", Size: 5, Threshold: 3}} },
			"quorum_at_risk|quorum r1-ab||quorum r1-ab: margin 0: 3 of 5 members are available, and it takes 3 to unlock disks|muster disk encryption status r1-ab"},
		{func(f *Fleet, _ *Records) { f.Quorums = []api.Quorum{{Name: "r1-ab", Size: 1, Threshold: 1}} }, ""},
		{func(f *Fleet, _ *Records) {
			f.Quorums = []api.Quorum{{Name: "r1-ab", Size: 3, Threshold: 2, Margin: 1, Members: []api.QuorumMember{{Locked: []string{"d1"}}}}}
		}, "disks_locked|quorum r1-ab||quorum r1-ab: 1 disk cannot be opened, because too few members answer|muster disk encryption status r1-ab"},
		{func(f *Fleet, _ *Records) {
			f.Quorums = []api.Quorum{{Name: "r1-ab", Changing: true, Next: "add nodes"}}
		},
			"quorum_waiting|quorum r1-ab||quorum r1-ab: add nodes|muster disk encryption status r1-ab"},
		{func(f *Fleet, _ *Records) { f.Nodes["n1"] = NodeFacts{QuorumObstacle: "no label"} },
			"quorum_waiting|node n1|m001-id|node web01: no label|muster disk encryption status"},
		{func(f *Fleet, _ *Records) { f.KeyExposedTo = []string{"cp1", "cp2"} },
			"master_key_exposed|control_plane ||control plane: its master key is known to cp1, cp2, which it no longer trusts|muster admin master-key rotate"},
		{func(f *Fleet, _ *Records) {
			f.Comparisons = map[string]comparison.Summary{uuidOf(1): {Message: "it has 15 DIMMs"}}
		}, "hardware_differs|node n1|m001-id|node web01: it has 15 DIMMs|muster machine compare web01"},
		{withConditions(hotCPU, hotCPU), "hardware_critical|node n1|m001-id|node web01: " +
			"CPU1 is hot; check the fans (and 1 more condition)|muster machine conditions web01"},
		{withConditions(api.Condition{Source: api.SourceMemory, Severity: api.SeverityWarning, Message: "errors"}),
			"hardware_warning|node n1|m001-id|node web01: errors|muster machine conditions web01"},
		{withConditions(api.Condition{Source: api.SourceBMC, Acknowledged: new(api.Acknowledgement)}), ""},
		{withConditions(api.Condition{Source: api.SourceInstall, Severity: api.SeverityCritical, Message: "it failed"}),
			"setup_failed|node n1|m001-id|node web01: it failed|muster machine conditions web01"},
		{withConditions(api.Condition{Source: api.SourceDisk, Severity: api.SeverityCritical}), ""},
		{withConditions(api.Condition{Source: api.SourceDisk, Severity: api.SeverityCritical, Remedy: "see the status",
			Held: true, Message: "missing (comes and goes; not at the last check)"}),
			"hardware_critical|node n1|m001-id|node web01: missing (comes and goes; not at the last check); " +
				"look for a loose disk or cable, and acknowledge this after the repair|muster machine conditions web01"},
		{func(f *Fleet, _ *Records) { f.Budget.Faulty, f.Budget.FaultyLimit = make([]api.FaultyNode, 1), 1 }, ""},
		{func(f *Fleet, _ *Records) { f.Budget.Faulty, f.Budget.FaultyLimit = make([]api.FaultyNode, 2), 1 },
			"faulty_limit|planner ||planner: 2 nodes have a critical condition, but the budget lets it avoid only 1; " +
				"the others still get new placements|muster rollout budget show"},
		{func(f *Fleet, _ *Records) {
			f.ClockDoubt = clock.Doubt{Cause: clock.Jumped, Offset: 30 * 24 * time.Hour}
		},
			"clock_implausible|control_plane ||control plane: musterd's clock is 30 days ahead of the last time that it recorded, " +
				"so no record is deleted as expired; correct the system clock and restart musterd, " +
				"or run muster admin clock confirm if it is right|muster admin clock confirm"},
		{func(f *Fleet, _ *Records) {
			f.Budget.PatchSelector = "rack=r1"
			f.Budget.MissedPatch = &api.MissedPatch{Window: time.Date(2027, 1, 2, 2, 0, 0, 0, time.UTC), Cause: "planning was stopped"}
		}, "patch_missed|planner ||recurring patch: the maintenance window of Sat 2027-01-02 02:00 Z went without its patch: " +
			"planning was stopped|muster machine patch --selector 'rack=r1'"},
		{func(f *Fleet, _ *Records) { f.HeldNodes = 2 },
			"nodes_held|control_plane ||control plane: holds 2 nodes whose declaration the database lost; a held node receives nothing|muster admin recovery show"},
		{func(f *Fleet, _ *Records) {
			f.Health.Nodes["n1"] = api.NodeStatus{AgentRollback: &resource.AgentRollback{Version: "2.0", Reason: "it crashed", At: time.Unix(0, 0)}}
		},
			"agent_rolled_back|node n1|m001-id|node web01: muster-host 2.0 was rolled back on 1970-01-01 00:00:00 UTC: it crashed; install or declare another version|muster machine show web01"},
		{func(f *Fleet, _ *Records) {
			f.Behind = lag.Periods{{Cause: lag.Queue, From: time.Unix(0, 0), Until: time.Unix(60, 0), Delay: 12 * time.Second},
				{Cause: lag.Planning, From: time.Unix(40, 0), Until: time.Unix(60, 0), Delay: 20 * time.Second}}
		},
			"control_plane_behind|control_plane ||control plane: is 12s behind: agents wait for their turn (since 1970-01-01 00:00:00 UTC); " +
				"changes take longer, and nodes get more time to respond; check the CPU and disk of musterd and its database|muster doctor"},
		{func(f *Fleet, _ *Records) { f.ClockStep = 2 * time.Hour },
			"clock_stepped|control_plane ||control plane: its system clock was set and is now 2 hours ahead of the time that musterd keeps; correct the system clock, or restart musterd if it is right|muster status"},
		{func(f *Fleet, _ *Records) {
			f.Nodes["n1"] = NodeFacts{DeliveryFailure: &api.DeliveryFailure{Error: "no secret"}}
		},
			"delivery_failed|node n1|m001-id|node web01: cannot deliver its declaration: no secret|muster machine explain web01"},
		{func(f *Fleet, r *Records) {
			f.Waits, r.Nodes[0].Policy = []api.PlanLine{{Node: "n1", Text: "waits"}}, api.PolicyQuiesce
		},
			"drain_waiting|node n1|m001-id|node web01: waits; to cancel the drain, run muster machine uncordon web01|muster machine explain web01"},
		{func(f *Fleet, _ *Records) { f.Waits = []api.PlanLine{{Node: "n1", Text: "waits"}} }, ""},
		{func(f *Fleet, _ *Records) { f.Revocations = []Revocation{{Grant: api.Grant{ChangedAt: f.AsOf}}} }, ""},
		{func(f *Fleet, _ *Records) {
			f.Revocations = []Revocation{{api.Grant{NodeID: "n9", Provider: "mq", ChangedAt: f.AsOf, Attempts: 1, Error: "refused"}, "web09"}}
		},
			"revocation_overdue|node n9||node web09: its credential at provider mq may still work: refused; " +
				"if the provider's address or password has changed, run muster secret provider add mq --replace|muster machine credential ls n9"},
		{func(f *Fleet, _ *Records) { f.Health.HandOvers = []api.HandOverStatus{{Step: api.HandOverEvacuating}} }, ""},
		{func(f *Fleet, _ *Records) {
			f.Health.HandOvers = []api.HandOverStatus{{Placement: "p1", Name: "db-1", Module: "db", NodeName: "web01", Step: api.HandOverEvacuating, Progress: "7 left", Stalled: true}}
		},
			"hand_over_stalled|placement p1||module db: db-1 on web01: evacuating (stalled): 7 left|muster module explain p1"},
		{func(f *Fleet, _ *Records) {
			f.Health.HandOvers = []api.HandOverStatus{{Placement: "p1", Name: "db-1", Module: "db", NodeName: "web01", Step: api.HandOverForgetting}}
		},
			"forget_pending|placement p1||module db: db-1 on web01: forgetting|muster module explain p1"},
		{func(f *Fleet, _ *Records) {
			f.Health.LeftBehind = []api.PlacementData{{Module: "db", Name: "db-1", NodeName: "a"}, {Module: "db", Name: "db-2", NodeName: "b"}}
		},
			"data_left_behind|module db||module db: data was left behind by db-1 on a, db-2 on b|muster module placements --module db"},
		{func(f *Fleet, _ *Records) {
			f.Waits = []api.PlanLine{{Module: "db", Placement: "p1", Need: "db-1 has no copy", Attention: api.AttentionDataWaiting, Command: "muster module release p1"}}
		},
			"data_waiting|placement p1||module db: db-1 has no copy|muster module release p1"},
		{func(f *Fleet, r *Records) {
			r.Nodes[0].Policy = api.PolicyGracefulRemove
			f.Waits = []api.PlanLine{{Node: "n1", Text: "db-1 is still needed"},
				{Node: "n1", Module: "db", Placement: "p1", Need: "db-1 has no copy", Attention: api.AttentionDataWaiting, Command: "muster module release p1"}}
		}, "data_waiting|placement p1||module db: db-1 has no copy|muster module release p1"},
		{func(f *Fleet, _ *Records) {
			f.HookReceivers = []api.Webhook{{Name: "db", Receiver: "https://a", Pending: 1, Failures: 3, Error: "refused"}}
		}, "webhook_failing|module db||module db: its hook to https://a failed 3 times in a row: refused|muster module hooks"},
		{func(f *Fleet, _ *Records) {
			f.HookReceivers = []api.Webhook{{Name: "db", Receiver: "https://a", Failures: 32, Failed: 1}}
		}, "webhook_failing|module db||module db: 1 call of its hook to https://a could not be delivered|muster module hooks --state given_up"},
		{func(f *Fleet, _ *Records) { f.Webhooks = []api.Webhook{{Name: "chat", Failed: 2}} },
			"webhook_failing|webhook chat||webhook chat: 2 events could not be delivered|muster webhook deliveries chat --state failed"},
		{func(f *Fleet, _ *Records) {
			f.Waits = []api.PlanLine{{Node: "n9", Module: "cron", Placement: "p1", Need: "cron-1 may run; if it is off",
				Attention: api.AttentionFenceWaiting, Command: "muster machine fence n9"}}
		},
			"fence_waiting|node n9||module cron: cron-1 may run; if it is off|muster machine fence n9"},
		{func(f *Fleet, _ *Records) {
			f.FailedErasures = []api.Erasure{{ID: "e1", ErasurePlan: api.ErasurePlan{Disk: api.Disk{Serial: "S1"}}, Problem: "bad sector"}}
		},
			"erasure_failed|erasure e1||disk S1: is not erased: bad sector|muster disk erasure show e1"},
		{func(_ *Fleet, r *Records) {
			r.Registrations[0].Warnings = []api.InventoryWarning{{Source: api.SourceHostname, Pending: "db1"}}
		}, "name_reported|node n1|m001-id|node web01: reports the hostname db1, which selects nothing yet; accept it, or rename the node to its current name|muster machine set n1 --name db1"},
		{func(_ *Fleet, r *Records) { r.Machines[0].Case, r.Machines[0].Reason = "nic_twice", "a NIC of web02" },
			"conflict|node n1|m001-id|node web01: identity anomaly: a NIC of web02|muster machine show m001-id"},
		{withSoftware(api.SoftwareSummary{UpdatesChecked: true, SecuritySource: true, RefreshedAt: now, UpdateCount: 1}), ""},
		{withSoftware(api.SoftwareSummary{UpdatesChecked: true, SecuritySource: true, SecurityUpdates: 2}),
			"security_updates|software security_updates=yes||node web01: security updates are pending|muster machine software -l security_updates=yes"},
		{withSoftware(api.SoftwareSummary{SecurityUpdates: 1, SecurityBlocks: []api.UpdateBlock{api.UpdateKeptBack}}),
			"security_updates|software security_updates=yes||node web01: security updates are pending, and some are blocked on web01: kept back|" +
				"muster machine software -l security_updates=yes"},
		{withSoftware(api.SoftwareSummary{AutomaticUpdates: api.UnattendedUpgrades}), ""},
		{func(f *Fleet, r *Records) {
			withSoftware(api.SoftwareSummary{AutomaticUpdates: api.UnattendedUpgrades})(f, r)
			f.Budget.Windows = api.MaintenanceWindows{{Start: "02:00"}}
		}, "automatic_updates|software ||node web01: unattended-upgrades also installs updates on web01, outside the maintenance windows and without a drain; " +
			"run systemctl disable --now apt-daily-upgrade.timer there|muster machine software"},
		{withSoftware(api.SoftwareSummary{FailingSince: now.Add(-7 * time.Hour), RefreshError: "no mirror"}),
			"updates_unknown|software ||node web01: new updates are not found; on web01: no mirror|muster machine software"},
		{withSoftware(api.SoftwareSummary{UpdatesChecked: true}), "no_security_source|software security_updates=unknown||node web01: " +
			"no package source marks security updates; add the distribution's security archive|muster machine software -l security_updates=unknown"},
		{withSoftware(api.SoftwareSummary{RebootReasons: []string{"a newer kernel"}}),
			"reboot_needed|software reboot_needed=yes||node web01: installed updates take effect only after a reboot|muster machine software -l reboot_needed=yes"},
		{func(f *Fleet, _ *Records) {
			f.Policy.EnrollmentImage.Digest, f.Images = "d1", []api.Image{{Name: "image", Digest: "d1"}, {Name: "unused", Digest: "d2"}}
			outdated := api.ImageUpdates{Updates: []api.PackageUpdate{{Name: "openssl"}}}
			f.ImageUpdates = map[string]api.ImageUpdates{"d1": outdated, "d2": outdated}
		}, "image_outdated|image d1||image image: has 1 outdated package, and is used for enrollment; rebuild it|muster image show image"},
		{func(f *Fleet, _ *Records) { f.Target.Guests = []api.Guest{{Module: "vm", Name: "vm-1", Stopped: true}} },
			"guest_stopped|module vm||guest vm-1: was stopped by an operator|muster module start vm-1"},
		{func(f *Fleet, _ *Records) { f.Stopped = "ada: maintenance" }, "planning_stopped|planner ||planner: stopped by ada: maintenance|muster admin blueprint enable"},
		{func(f *Fleet, _ *Records) { f.Refused = []api.PlanLine{{Module: "app", Text: "no room"}} }, "plan_refused|module app||module app: no room|muster rollout plan"},
		{func(f *Fleet, _ *Records) {
			f.Target.Guests = []api.Guest{{Module: "vm", Name: "vm-1", Lost: "with node web2"}, {Module: "vm", Name: "vm-2", Lost: "with node web2", Retired: true}, {Module: "other"}}
			f.Refused = []api.PlanLine{{Module: "vm", Guest: "vm-1", Text: "vm-1 was lost"}}
		}, "guest_lost|module vm||guest vm-1: was lost with node web2, and so were its local disks; for an empty guest, remove its module and add it again|muster module rm vm --wait"},
		{func(f *Fleet, _ *Records) {
			f.Target.Nodes[0].Hostname = "web01"
			f.Target.Guests = []api.Guest{{Module: "vm", Name: "vm-1"}, {Module: "vm", Name: "vm-2", Placement: "p9", Lost: "with node web2",
				Migration: &api.MigrationAttempt{SourceLost: true, Source: api.MigrationEnd{Placement: "p9"}, Destination: api.MigrationEnd{Node: "n1"}}}}
		}, "guest_lost|module vm||guest vm-2: was lost with node web2, and so were its local disks; if its migration to " + api.NodeTitle("n1", "web01", "") + " left a copy, the agent's log there names the directory; " +
			"for an empty guest, lower the replicas in its module and raise them again|muster module show vm -o yaml"},
		{func(f *Fleet, _ *Records) {
			f.Refused = []api.PlanLine{{Module: "vm", Guest: "vm-1", Placement: "p9", Text: "no room"}}
		}, "guest_stuck|placement p9||guest vm-1: no room|muster module explain p9"},
		{func(f *Fleet, _ *Records) { f.Refused = []api.PlanLine{{Module: "vm", Guest: "vm-1", Text: "no room"}} }, "guest_stuck|module vm||guest vm-1: no room|muster rollout plan"},
		{func(_ *Fleet, r *Records) { awaitSetup(r) },
			"awaiting_approval|machine m001-id|m001-id|machine web01: awaiting approval of its setup|muster machine approve SN98"},
		{func(_ *Fleet, r *Records) { awaitSetup(r).Serial = "--yes" },
			"awaiting_approval|machine m001-id|m001-id|machine web01: awaiting approval of its setup|muster machine approve " + uuidOf(1)},
		{func(_ *Fleet, r *Records) { awaitSetup(r).SurveyedAt = nil },
			"awaiting_approval|machine m001-id|m001-id|machine web01: awaiting setup, but it has yet to report its disks|muster boot explain SN98"},
		{setUpAgo(time.Minute), ""},
		{setUpAgo(time.Hour),
			"node_disconnected|node n1|m001-id|node web01: its agent has never connected; unavailable with it: app-1|muster machine explain web01"},
		{needsRebootAt(api.RebootRebooting), ""},
		{needsRebootAt(api.RebootPending),
			"reboot_needed|software reboot_needed=yes||node web01: installed updates take effect only after a reboot|muster machine software -l reboot_needed=yes"},
		{func(_ *Fleet, r *Records) { awaitSetup(r).LastSetupError = "no disk" },
			"setup_failed|machine m001-id|m001-id|machine web01: setup failed: no disk|muster machine logs --setup SN98"},
		{func(_ *Fleet, r *Records) {
			r.Machines = append(r.Machines, api.Machine{ID: "new", State: api.MachineConflict, Serial: "B", Reason: "same UUID"})
		}, "conflict|machine new|new|machine B: identity conflict: same UUID|muster machine show new"},
	} {
		f, r := healthyFleet(1)
		c.change(&f, &r)
		var got []string
		for _, i := range New(f, r).Status(api.StatusFilter{}).Attention {
			got = append(got, fmt.Sprintf("%s|%s %s|%s|%s: %s|%s", i.Kind, i.Object.Kind, i.Object.ID, i.Machine, i.Subject, i.Message, i.Command))
			covered[i.Kind] = true
		}
		if strings.Join(got, "\n") != c.want {
			t.Errorf("got  %q\nwant %q", got, c.want)
		}
	}
	if len(covered) != len(api.AttentionKinds) {
		t.Errorf("only these kinds are tested: %v", covered)
	}
}

func TestAttentionIsOrderedAndBounded(t *testing.T) {
	severities := []api.Severity{api.SeverityCritical, api.SeverityWarning, api.SeverityInfo}
	if !slices.IsSortedFunc(api.AttentionKinds, func(a, b api.AttentionKind) int {
		return slices.Index(severities, a.Severity()) - slices.Index(severities, b.Severity())
	}) {
		t.Error("api.AttentionKinds is not ordered by severity")
	}
	f, r := healthyFleet(25)
	for _, n := range r.Nodes {
		n.Link.Linked = false
	}
	f.Nodes["n25"].Disks[0].MissingSince, f.Stopped = &now, "ada"
	s := New(f, r)
	got := s.Status(api.StatusFilter{})
	if items := got.Attention; len(items) != 12 || items[0].Kind != api.AttentionDiskMissing || items[1].Subject != "node web01" || items[11].Kind != api.AttentionPlanningStopped {
		t.Errorf("got %+v, want the disk, ten nodes and the planner", items)
	}
	if diff := cmp.Diff(map[string]int{"disk_missing": 1, "node_disconnected": 25, "planning_stopped": 1}, got.AttentionTotals); diff != "" {
		t.Error(diff)
	}
	if n := len(s.Status(api.StatusFilter{All: true}).Attention); n != 27 {
		t.Errorf("got %d items in all, want 27", n)
	}
	page, _ := s.List(api.MachineViewFilter{Search: "web25"})
	if v := page.Items[0]; v.AttentionCount != 2 || v.Attention.Kind != api.AttentionDiskMissing {
		t.Errorf("got %+v, want the missing disk as the first of two items", v)
	}
}
