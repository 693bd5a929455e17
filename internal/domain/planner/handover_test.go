package planner_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

func TestEveryDepartureWaitsForTheEvacuation(t *testing.T) {
	const perDisk, perNode, replicas, pinned = `{"each_disk":true}`, `{"each_node":true,"where":{"role":"store"}}`, `{"replicas":2,"where":{"role":"store"}}`, `{"pinned":["a","b"]}`
	policy := func(p api.NodePolicy) func(*fleet) { return func(f *fleet) { f.node("a").Policy = p } }
	diskPolicy := func(p api.DiskPolicy) func(*fleet) { return func(f *fleet) { f.disk("ad1").Policy = p } }
	label := func(l string) func(*fleet) { return func(f *fleet) { f.node("a").Labels = labelsOf(l) } }
	version := func(text string) func(*fleet) {
		return func(f *fleet) { f.want(strings.Replace(text, "VERSION", fmt.Sprint(len(f.versions)+1), 1)) }
	}
	remove, resume := policy(api.PolicyGracefulRemove), policy(api.PolicyInService)
	removeDrained := func(f *fleet) { f.node("a").Policy = api.PolicyQuiesce; f.converge(); remove(f) }
	for name, c := range map[string]struct {
		place       string
		leave, stay func(*fleet) // stay is nil if the departure cannot be canceled
	}{
		"node with disks":     {perDisk, remove, resume},
		"node":                {perNode, remove, resume},
		"node with a replica": {replicas, remove, resume},
		"pinned node":         {pinned, remove, resume},
		"forced":              {perDisk, func(f *fleet) { remove(f); f.node("a").Forced = true }, resume},
		"quiesced node":       {perDisk, removeDrained, resume},
		"quiesced replica":    {replicas, removeDrained, resume},
		"unhealthy":           {perNode, func(f *fleet) { f.hosts["a"].unhealthy[f.on("store", "a").ID] = "it crashed"; remove(f) }, resume},
		"disk":                {perDisk, diskPolicy(api.DiskPolicyGracefulRemove), diskPolicy(api.DiskPolicyInService)},
		"label":               {perNode, label(""), label("role=store")},
		"label of a replica":  {replicas, label(""), label("role=store")},
		"scale down":          {replicas, version(storeModule("VERSION", `{"replicas":1}`)), version(storeModule("VERSION", `{"replicas":2}`))},
		"unpin":               {pinned, version(storeModule("VERSION", `{"pinned":["b"]}`)), version(storeModule("VERSION", pinned))},
		"surge":               {replicas + `,"moves":"surge"`, version(strings.Replace(storeModule("VERSION", replicas+`,"moves":"surge"`), `"data"`, `"new"`, 1)), nil},
	} {
		t.Run(name, func(t *testing.T) {
			for _, cancel := range []bool{false, true} {
				f := newStoreFleet(t, c.place)
				f.refuseAll(resource.TaskEvacuate, "7 objects left")
				c.leave(f)
				f.converge()
				f.wantReport("it is evacuating: 7 objects left")
				h := planner.Health(f.input()).HandOvers
				if len(h) == 0 || h[0].Summary() != "evacuating: 7 objects left" || !f.app.out[h[0].Name] || len(f.app.forgotten) > 0 {
					t.Fatalf("hand-overs: %+v, application: %+v", h, f.app)
				}
				if cancel && c.stay != nil {
					c.stay(f)
					f.converge()
					if p := findPlacement(f.target, h[0].Placement); c.place != replicas && (p == nil || !p.Declared()) || p != nil && (f.app.out[p.Name] && p.Evacuation == nil || p.Evacuation != nil && c.place != replicas) {
						t.Fatalf("after the cancel: %+v, application: %+v\n%s", p, f.app, f.lastReport())
					}
					continue
				}
				f.refuseAll(resource.TaskEvacuate, "")
				f.converge()
				if findPlacement(f.target, h[0].Placement) != nil || !strings.Contains(f.app.forgotten[h[0].Name], "MUSTER_GONE_REASON=removed") || len(planner.Health(f.input()).HandOvers) > 0 {
					t.Fatalf("%s was not removed and forgotten: %+v\n%s", h[0].Name, f.app.forgotten, f.lastReport())
				}
			}
		})
	}
}

func TestUnknownIsNotEvacuated(t *testing.T) {
	for want, fault := range map[string]func(*fleet){
		"its node is disconnected":                              func(f *fleet) { f.node("a").Disconnected = true },
		"its node is held":                                      func(f *fleet) { f.node("a").Held = true },
		"waiting for node a to confirm":                         func(f *fleet) { f.node("a").Seen.Age = time.Minute },
		"it is stopped; start it with: muster machine uncordon": nil,
	} {
		f := newStoreFleet(t, `{"each_disk":true}`)
		if fault == nil {
			f.node("a").Policy = api.PolicyQuiesce
			f.converge()
		}
		f.disk("ad1").Policy = api.DiskPolicyGracefulRemove
		for range 2 { // the evacuation and the stop check say yes
			f.plan()
			f.deploy()
		}
		if fault != nil {
			fault(f)
		}
		f.plan()
		if f.wantReport(strings.Replace(want, "node a", "a", 1)); len(f.targetNode("a").Placements) != 2 || f.targetNode("a").Placements[0].State == api.PlacementRemoved {
			t.Errorf("%s: the placement was removed", want)
		}
	}
}

func TestYesDoesNotSurviveACancel(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	for _, policy := range []api.DiskPolicy{api.DiskPolicyGracefulRemove, api.DiskPolicyInService, api.DiskPolicyGracefulRemove} {
		f.disk("ad1").Policy = policy
		if f.plan(); len(f.app.out) == 0 {
			f.deploy() // it says yes to the first attempt, and then reports nothing more
		}
	}
	f.plan()
	f.wantReport("it is evacuating: waiting for its agent")
}

func TestEvacuatedPlacementsLeaveOneAtATime(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	f.disk("ad1").Policy, f.disk("ad2").Policy, f.disk("bd1").Policy = api.DiskPolicyGracefulRemove, api.DiskPolicyGracefulRemove, api.DiskPolicyGracefulRemove
	for len(f.where("store")) == 6 {
		f.deploy()
		if !f.plan() {
			t.Fatalf("stuck:\n%s", f.lastReport())
		}
	}
	f.refuseAll(resource.TaskEvacuate, "the last copy is here")
	if f.converge(); len(f.where("store")) != 5 {
		t.Errorf("store is on %v", f.where("store"))
	}
}

func TestStopCheck(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	f.refuseAll(resource.TaskOKToStop, "degraded")
	f.node("a").Policy, f.node("b").Policy = api.PolicyQuiesce, api.PolicyQuiesce
	f.converge()
	f.wantReport("store has not agreed that store-ad1 may stop: degraded")
	if env := f.hosts["a"].commands[1].Tasks[0].Environment; !slices.Contains(env, "MUSTER_STOPPING_DISKS=ad1 ad2") {
		t.Errorf("the command gets %v", env)
	}
	f.refuseAll(resource.TaskOKToStop, "")
	f.deploy()
	f.plan()
	f.refuseAll(resource.TaskOKToStop, "a is down")
	if f.converge(); !slices.Equal(f.where("store"), []string{"b", "b", "c", "c"}) {
		t.Errorf("both said yes at once, and store runs on %v", f.where("store"))
	}
	f.want(strings.Replace(storeModule(2, `{"each_disk":true}`), `"data"`, `"new"`, 1))
	f.converge()
	f.wantReport("stays at version 1: store has not agreed")
	f.node("b").Forced = true
	if f.converge(); f.node("b").State != api.NodeQuiesced {
		t.Errorf("a forced drain waits:\n%s", f.lastReport())
	}
}

func TestStopCheckNamesUnhealthyPlacementsToo(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	f.refuseAll(resource.TaskOKToStop, "degraded")
	f.hosts["a"].unhealthy[f.targetNode("a").Placements[0].ID] = "it is slow"
	f.deploy()
	f.node("a").Policy = api.PolicyQuiesce
	f.converge()
	if env := f.hosts["a"].commands[1].Tasks[0].Environment; !slices.Contains(env, "MUSTER_STOPPING_DISKS=ad1 ad2") {
		t.Errorf("the command gets %v", env)
	}
}

func TestRebootsAskOneAtATime(t *testing.T) {
	u := newUpgrade(t, 3, eachNode+stopsOnDrain+`,"health":{"ok_to_stop":["ok"]}`)
	u.budget.MaxUnavailable = "3"
	u.refuseAll(resource.TaskOKToStop, "degraded")
	u.expect(api.RolloutProgressing, "pending pending pending")
	u.wantReport("may stop: degraded")
	u.refuseAll(resource.TaskOKToStop, "")
	u.expect(api.RolloutProgressing, "rebooting pending pending")
	u.boot("n1", newImage)
	u.settle(2 * time.Minute)
	// verifyHandOvers checks that n3 was asked after n2 had stopped.
	u.expect(api.RolloutProgressing, "done rebooting rebooting")
}

func TestFirstNodeOfARebootIsAskedAlone(t *testing.T) {
	u := newUpgrade(t, 3, eachNode+stopsOnDrain+`,"health":{"ok_to_stop":["ok"]}`)
	u.refuseAll(resource.TaskOKToStop, "degraded")
	clear(u.hosts["n2"].refuses)
	u.skipPreparation()
	u.plan()
	if u.on("app", "n1").StopCheck == nil || u.on("app", "n2").StopCheck != nil {
		t.Errorf("n1 is not asked alone:\n%s", u.lastReport())
	}
	u.settle(time.Minute)
	u.expect(api.RolloutProgressing, "pending rebooting pending")
}

func TestRemovedModuleKeepsItsForgetTaskQuietly(t *testing.T) {
	f := newStoreFleet(t, `{"each_node":true}`)
	f.refuseAll(resource.TaskForget, "no quorum")
	f.node("a").Policy = api.PolicyExpunged
	f.converge()
	f.unwant("store")
	if f.converge(); len(f.report.Probes)+len(f.report.Waits) > 0 {
		t.Errorf("probes: %v\n%s", f.report.Probes, f.lastReport())
	}
	f.refuseAll(resource.TaskForget, "")
	f.want(storeModule(1, `{"each_node":true}`))
	if f.converge(); f.app.forgotten["store-a"] == "" {
		t.Errorf("store-a is not forgotten after the module's return:\n%s", f.lastReport())
	}
}

func TestLostPlacementIsForgotten(t *testing.T) {
	f := newStoreFleet(t, `{"each_node":true}`)
	f.hosts["b"].refuses["forget store-b"] = "no quorum"
	f.node("a").Policy, f.node("a").Unfenced = api.PolicyExpunged, true
	f.plan()
	if f.deploy(); len(f.hosts["b"].commands[0].Tasks) != 1 {
		t.Fatalf("the first plan after the expunge starts no forget:\n%s", f.lastReport())
	}
	f.converge()
	f.wantReport("store-a is not forgotten yet: beside store-b on b: no quorum")
	if h := planner.Health(f.input()).HandOvers; len(h) != 1 || h[0].Step != api.HandOverForgetting || f.node("a").State != api.NodeDecommissioned {
		t.Fatalf("hand-overs: %+v, node: %s", h, f.node("a").State)
	}
	f.now = f.now.Add(time.Minute)
	f.converge()
	if got := f.app.forgotten["store-a"]; !strings.HasSuffix(got, "MUSTER_GONE_NODE=a MUSTER_GONE_HOSTNAME=a MUSTER_GONE_ADDRESS=10.0.0.1 MUSTER_GONE_REASON=lost MUSTER_STOP=leave by store-c") || f.targetNode("a") != nil {
		t.Errorf("forgotten: %q\n%s", got, f.lastReport())
	}
}

// An expunge can complete between two plans, and the node then has no address.
func TestForgetKnowsAddressOfDecommissionedNode(t *testing.T) {
	f := newStoreFleet(t, `{"each_node":true}`)
	f.node("a").Policy, f.node("a").State, f.node("a").Address = api.PolicyExpunged, api.NodeDecommissioned, ""
	if f.converge(); !strings.Contains(f.app.forgotten["store-a"], "MUSTER_GONE_ADDRESS=10.0.0.1 ") {
		t.Errorf("forgotten: %q\n%s", f.app.forgotten["store-a"], f.lastReport())
	}
}

func TestRemovedModuleIsNeitherEvacuatedNorForgotten(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	f.refuseAll(resource.TaskEvacuate, "7 objects left")
	f.disk("ad1").Policy = api.DiskPolicyGracefulRemove
	f.node("b").Policy = api.PolicyGracefulRemove
	f.converge()
	f.node("b").Policy = api.PolicyInService
	f.unwant("store")
	if f.converge(); len(f.where("store")) > 0 || len(f.app.forgotten) > 0 {
		t.Fatalf("store is on %v, forgotten: %v\n%s", f.where("store"), f.app.forgotten, f.lastReport())
	}
	f.refuseAll(resource.TaskEvacuate, "")
	f.want(storeModule(1, `{"each_disk":true}`))
	if f.converge(); len(f.where("store")) != 5 || f.app.out["store-bd1"] {
		t.Errorf("after its return, store is on %v, and these are out: %v", f.where("store"), f.app.out)
	}
}

func TestRemovedModuleReleasesNoUnevacuatedData(t *testing.T) {
	for _, place := range []string{`{"each_disk":true}`, `{"each_node":true}`, `{"replicas":2}`} {
		for _, what := range []string{"disk", "node"} {
			for _, wayOut := range []string{"restore", "release", "expunge"} {
				if what == "disk" && place != `{"each_disk":true}` {
					continue
				}
				t.Run(place+" "+what+" "+wayOut, func(t *testing.T) {
					f := newStoreFleet(t, place)
					set := func(d api.DiskPolicy, n api.NodePolicy) {
						if what == "disk" {
							f.disk("ad1").Policy = d
						} else {
							f.node("a").Policy = n
						}
						f.converge()
					}
					isReleased := func() bool {
						return f.disk("ad1").State == api.DiskDecommissioned || f.node("a").State == api.NodeDecommissioned
					}
					f.refuseAll(resource.TaskEvacuate, "7 objects left")
					set(api.DiskPolicyGracefulRemove, api.PolicyGracefulRemove)
					f.unwant("store")
					if f.converge(); isReleased() || len(f.where("store")) > 0 {
						t.Fatalf("released without a yes, or store still runs:\n%s", f.lastReport())
					}
					f.wantReport("left behind")
					switch wayOut {
					case "restore":
						f.want(storeModule(1, place))
						f.converge()
						f.wantReport("7 objects left")
						f.refuseAll(resource.TaskEvacuate, "")
						f.converge()
					case "release":
						f.release("store", api.ReleaseDataRequest{})
						f.converge()
					case "expunge":
						set(api.DiskPolicyExpunged, api.PolicyExpunged)
					}
					if !isReleased() {
						t.Errorf("not released:\n%s", f.lastReport())
					}
				})
			}
		}
	}
}

func TestRefusingGroupsStarveNoOther(t *testing.T) {
	f := newFleet(t)
	f.budget.MaxUnavailable = "100%"
	for i := range 10 {
		f.add(fmt.Sprint("n", i), 0, "")
	}
	f.want(storeModule(1, `{"each_node":true}`+stopsOnDrain))
	f.converge()
	f.refuseAll(resource.TaskOKToStop, "degraded")
	clear(f.hosts["n8"].refuses)
	for i := range 9 {
		f.node(fmt.Sprint("n", i)).Policy = api.PolicyQuiesce
	}
	f.converge()
	f.wantReport("are asked first")
	f.now = f.now.Add(api.StallTime)
	if f.converge(); f.node("n8").State != api.NodeQuiesced || len(f.where("store")) != 9 {
		t.Errorf("store runs on %v:\n%s", f.where("store"), f.lastReport())
	}
}

func TestRestoreRespectsHandOvers(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	old := f.target
	f.node("b").Disks = append(f.node("b").Disks, planner.Disk{ID: "bd3", Policy: api.DiskPolicyInService, State: api.DiskInService, SizeMiB: 1 << 20})
	f.disk("ad1").Policy = api.DiskPolicyExpunged
	f.refuseAll(resource.TaskForget, "no quorum")
	f.converge()
	b, _ := blueprint.Restore(old, f.target, "restored", f.now, "test", nil)
	if findings := blueprint.Lint(&b); len(findings) > 0 {
		t.Fatal(findings)
	}
	f.target = &b
	if lost := f.targetNode("a").Placements; !slices.Equal(f.where("store"), []string{"a", "b", "b", "b", "c", "c"}) || !slices.ContainsFunc(lost, func(p api.BlueprintPlacement) bool { return p.Forget != nil }) {
		t.Errorf("store is on %v; node a has %+v", f.where("store"), lost)
	}
}

func TestPreviewAssumesThatEvacuationsFinish(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	f.node("a").Policy = api.PolicyGracefulRemove
	if p := planner.Preview(f.input()); p.Final == nil || len(p.Final.Waits) > 0 {
		t.Errorf("the preview ends with %+v", p.Final)
	}
}

func TestLastPlacementIsForgottenByTheNext(t *testing.T) {
	for _, place := range []string{`{"replicas":1}`, `{"each_disk":true,"where":{"role":"only"}}`} {
		f := newFleet(t)
		f.add("a", 1, "role=only")
		f.want(storeModule(1, place))
		f.converge()
		lost := f.on("store", "a").Name
		f.node("a").Policy = api.PolicyExpunged
		f.converge()
		f.add("b", 1, "role=only")
		if f.converge(); f.app.forgotten[lost] == "" {
			t.Errorf("%s: %s was not forgotten:\n%s", place, lost, f.lastReport())
		}
	}
}

func TestOnlyPlacementDoesNotBlockItsSuccessor(t *testing.T) {
	f := newFleet(t)
	f.add("a", 2, "")
	f.want(storeModule(1, `{"each_node":true},"asks":{"durable_mib":1000}`))
	f.converge()
	f.disk(f.on("store", "a").Disk).Policy = api.DiskPolicyExpunged
	if f.converge(); len(f.where("store")) != 1 {
		t.Errorf("store has no placement:\n%s", f.lastReport())
	}
}

func TestLossWhileTheModuleIsAbsentIsForgotten(t *testing.T) {
	f := newStoreFleet(t, `{"each_disk":true}`)
	f.unwant("store")
	f.converge()
	f.node("a").Policy, f.disk("bd1").Policy = api.PolicyExpunged, api.DiskPolicyExpunged
	f.converge()
	f.want(storeModule(1, `{"each_disk":true}`))
	f.converge()
	if got := slices.Sorted(maps.Keys(f.app.forgotten)); !slices.Equal(got, []string{"store-ad1", "store-ad2", "store-bd1"}) {
		t.Errorf("forgotten: %v\n%s", got, f.lastReport())
	}
}

func TestEvacuationOfANewVersionProtectsOldPlacements(t *testing.T) {
	for name, leave := range map[string]func(*fleet){
		"disk": func(f *fleet) { f.disk("cd2").Policy = api.DiskPolicyGracefulRemove },
		"node": func(f *fleet) { f.node("c").Policy = api.PolicyGracefulRemove },
	} {
		f := newFleet(t)
		for _, id := range []string{"a", "b", "c"} {
			f.add(id, 2, "")
		}
		f.want(`{"module":"store","version":1,"place":{"each_disk":true},"resources":[{"file":{"path":"/srv/{{ placement.name }}","content":"old"}}]}`)
		f.converge()
		f.refuseAll(resource.TaskEvacuate, "7 objects left")
		f.want(storeModule(2, `{"each_disk":true}`))
		leave(f)
		if f.converge(); len(f.where("store")) != 6 || !f.app.out["store-cd2"] {
			t.Errorf("%s: store is on %v, and these are evacuating: %v\n%s", name, f.where("store"), f.app.out, f.lastReport())
		}
	}
}

func TestModuleThatReturnsWhileLeavingDNSKeepsItsEvacuation(t *testing.T) {
	const place = `{"each_disk":true},"ports":{"from":20000,"to":20099}`
	f := newStoreFleet(t, place)
	f.want(dnsModule)
	f.convergeDNS()
	f.refuseAll(resource.TaskEvacuate, "7 objects left")
	f.hosts["a"].unhealthy[f.targetNode("a").Placements[0].ID] = "it crashed" // so it has no TTL to wait for
	f.disk(f.targetNode("a").Placements[0].Disk).Policy = api.DiskPolicyGracefulRemove
	f.converge()
	f.unwant("store")
	f.converge()
	f.want(storeModule(1, place))
	f.converge()
	f.wantReport("it is evacuating: 7 objects left")
}

// The removal is held up by the TTL or by ok_to_stop each time that the evacuation says yes.
func TestEvacuationThatTogglesCausesFewBlueprints(t *testing.T) {
	for _, obstacle := range []string{"DNS", "ok_to_stop"} {
		t.Run(obstacle, func(t *testing.T) {
			f := newStoreFleet(t, `{"each_disk":true},"ports":{"from":20000,"to":20099}`)
			if obstacle == "DNS" {
				f.want(dnsModule)
				f.convergeDNS()
			} else {
				f.refuseAll(resource.TaskOKToStop, "degraded")
			}
			leaving := f.targetNode("a").Placements[slices.IndexFunc(f.targetNode("a").Placements, func(p api.BlueprintPlacement) bool {
				return p.Module == "store"
			})]
			f.disk(leaving.Disk).Policy = api.DiskPolicyGracefulRemove
			before := f.made
			for i := range 300 {
				if f.refuseAll(resource.TaskEvacuate, "1 object left"); i%10 < 2 {
					f.refuseAll(resource.TaskEvacuate, "")
				}
				f.advance(4 * time.Second)
			}
			if made := f.made - before; made > 25 {
				t.Errorf("30 changes of mind made %d blueprints", made)
			}
			f.refuseAll(resource.TaskEvacuate, "")
			f.refuseAll(resource.TaskOKToStop, "")
			f.convergeDNS()
			if p := findPlacement(f.target, leaving.ID); p != nil && !p.Gone() {
				t.Errorf("it has not left:\n%s", f.lastReport())
			}
		})
	}
}

func TestRevertRemovesNoPlacementWithData(t *testing.T) {
	f := newFleet(t)
	f.add("a", 0, "")
	f.add("b", 0, "")
	f.converge()
	f.hosts["b"].dead = true // so that the first rollout never ends
	f.want(storeModule(1, `{"each_node":true},"confirm":"1m"`+stopsOnDrain))
	f.converge()
	f.node("a").Policy = api.PolicyQuiesce
	f.converge()
	f.node("a").Policy = api.PolicyInService
	f.plan()
	f.revert("a", "store", "a typo")
	f.plan()
	f.wantReport("store-a stays on a although its node reverted the change")
}

func TestBrokenMemberLeavesBeforeItsReplacementIsUp(t *testing.T) {
	for name, c := range map[string]struct {
		hasSpare, othersDown bool
	}{
		"the replacement cannot join": {hasSpare: true},
		"there is no spare node":      {},
		"the others are down too":     {othersDown: true},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFleet(t)
			f.add("a", 0, "")
			f.add("b", 0, "")
			// With a fixed path, two replicas cannot share a node.
			f.want(strings.Replace(storeModule(1, `{"replicas":2}`), "{{ placement.name }}", "store", 1))
			f.converge()
			if c.hasSpare {
				f.add("c", 0, "")
				f.converge()
			}
			broken := *f.on("store", "a")
			f.hosts["a"].unhealthy[broken.ID] = "its data is damaged"
			if c.othersDown {
				f.hosts["b"].unhealthy[f.on("store", "b").ID] = "it has no quorum"
			}
			f.deploy()
			f.refuseAll(resource.TaskEvacuate, "no other member answers")
			f.node("a").Policy = api.PolicyGracefulRemove
			f.plan()
			if c.hasSpare {
				f.hosts["c"].unhealthy[f.on("store", "c").ID] = "it cannot join while a member is down"
			}
			f.converge()
			if p := findPlacement(f.target, broken.ID); p == nil || p.HasEnded() {
				t.Fatalf("the member left without its evacuation:\n%s", f.lastReport())
			}
			f.refuseAll(resource.TaskEvacuate, "")
			f.converge()
			if hasLeft, want := f.app.forgotten[broken.Name] != "", !c.othersDown; hasLeft != want {
				t.Errorf("the member has left: got %v, want %v\n%s", hasLeft, want, f.lastReport())
			}
		})
	}
}

// The replacement of a singleton cannot start before the original has left, so a canceled removal
// discards the replacement and leaves the data where it is.
func TestCanceledRemovalKeepsAnEvacuatingSingleton(t *testing.T) {
	f := newStoreFleet(t, `{"replicas":1}`)
	home := f.where("store")[0]
	id := f.on("store", home).ID
	f.refuseAll(resource.TaskEvacuate, "7 objects left")
	f.node(home).Policy = api.PolicyGracefulRemove
	f.converge()
	f.wantReport("it is evacuating: 7 objects left")

	f.node(home).Policy = api.PolicyInService
	f.converge()
	if got := f.where("store"); !slices.Equal(got, []string{home}) {
		t.Fatalf("the module is on %v, want only %s:\n%s", got, home, f.lastReport())
	}
	if p := f.on("store", home); p.ID != id || p.Evacuation != nil || f.app.out[p.Name] {
		t.Errorf("after the cancel: %+v, application: %+v", p, f.app)
	}
}
