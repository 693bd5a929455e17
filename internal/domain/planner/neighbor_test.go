package planner_test

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/planner"
)

// filesModule has a service, and files for that service and for the workloads of other modules.
const filesModule = `{module: files, version: 1, place: {each_node: true, minimum: 0}, rollout: {canary: 0, batch: 100%}, resources: [
	{file: {path: /etc/systemd/system/own.service, content: unit1}},
	{file: {path: /etc/reloaded, content: reloaded1}},
	{file: {path: /etc/unused, content: unused1}},
	{file: {path: /etc/mounted, secret: true, template: 'mounted1 {{ secret_key }} {{ node.labels.zone | default "" }}'}},
	{file: {path: /etc/systemd/system/db.service.d/x.conf, content: dropin1}},
	{service: {name: own, reload_on: ["file:/etc/reloaded"]}}]}`

func neighborFleet(t *testing.T) *fleet {
	f := newFleet(t)
	f.budget, f.secrets = api.DefaultBudget, map[string]int64{"key": 1}
	for _, id := range []string{"n1", "n2", "n3"} {
		f.add(id, 0, "")
	}
	f.want(filesModule)
	f.converge()
	since := f.on("files", "n1").Since
	f.want(`{module: db, version: 1, place: {replicas: 3, minimum: 2}, resources: [{service: {name: db}}]}`)
	f.want(`{module: web, version: 1, place: {replicas: 3, minimum: 2}, resources: [
		{container: {name: web, image: i, mounts: [{source: /etc/mounted, target: /m, read_only: true}]}}]}`)
	f.converge()
	if got := f.on("files", "n1").Since; got != since {
		t.Errorf("its new neighbors restarted the placement in generation %d, want no restart since %d", got, since)
	}
	return f
}

func filesVersion2(changed string) string {
	return strings.NewReplacer("version: 1", "version: 2", changed+"1", changed+"2").Replace(filesModule)
}

func TestPreviewNamesExactlyWhatRestarts(t *testing.T) {
	f := neighborFleet(t)
	for changed, want := range map[string]string{
		"unit":     "files restarts 3, changes 0; ",
		"reloaded": "files restarts 0, changes 3; ",
		"unused":   "files restarts 0, changes 3; ",
		"mounted":  "files restarts 0, changes 3; web restarts 3, changes 0; ",
		"dropin":   "db restarts 3, changes 0; files restarts 0, changes 3; ",
	} {
		next, err := module.Parse("test", []byte(filesVersion2(changed)))
		if err != nil {
			t.Fatal(err)
		}
		d, err := planner.PreviewChange(f.input(), planner.WhatIf{AddModules: []module.Module{next}})
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		for _, i := range d.Impact.Modules {
			got += fmt.Sprintf("%s restarts %d, changes %d; ", i.Module, len(i.Effect.Restarts), len(i.Effect.Changes))
		}
		if got != want {
			t.Errorf("%s: got %q, want %q", changed, got, want)
		}
	}
}

func TestRestartOfANeighborWaitsForItsBudget(t *testing.T) {
	for name, change := range map[string]func(*fleet){
		"version": func(f *fleet) { f.want(filesVersion2("mounted")) },
		"secret":  func(f *fleet) { f.secrets = map[string]int64{"key": 2} },
		"label": func(f *fleet) {
			for _, id := range []string{"n1", "n2", "n3"} {
				f.node(id).Labels = labelsOf("zone=b")
			}
		},
	} {
		f := neighborFleet(t)
		since := map[string]int64{}
		for _, id := range []string{"n1", "n2", "n3"} {
			since[id] = f.on("web", id).Since
		}
		countRestarted := func() (count int) {
			for id := range since {
				if f.on("web", id).Since != since[id] {
					count++
				}
			}
			return count
		}
		change(f)
		if f.plan(); countRestarted() != 1 {
			t.Errorf("%s: the first plan restarted %d neighbors, want 1:\n%s", name, countRestarted(), f.lastReport())
		}
		if f.converge(); countRestarted() != 3 {
			t.Errorf("%s: %d neighbors restarted in the end, want 3:\n%s", name, countRestarted(), f.lastReport())
		}
	}
}
