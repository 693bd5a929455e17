package planner_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// previewFleet has db on n1 and n2, web and wiki on n1, and nothing but time on n3.
func previewFleet(t *testing.T) *fleet {
	f := newFleet(t)
	f.add("n1", 1, "")
	f.want(timeModule)
	f.want(`{"module":"web","version":1,"place":{"replicas":1},"moves":"surge","resources":[{"service":{"name":"web"}}]}`)
	f.want(`{"module":"wiki","version":1,"place":{"replicas":1},"resources":[{"container":{"name":"wiki","image":"w","mounts":[{"source":"store","target":"/w"}]}}]}`)
	f.converge()
	f.add("n2", 1, "")
	f.want(`{"module":"db","version":1,"place":{"replicas":2},"moves":"surge","health":{"port":1,"caught_up":"/c"},"asks":{"durable_mib":1},"resources":[{"service":{"name":"db"}}]}`)
	f.converge()
	f.add("n3", 1, "")
	f.converge()
	return f
}

// describePreview returns a line for each module, with its cells that are not empty, and each sentence.
func describePreview(t *testing.T, f *fleet, w planner.WhatIf) []string {
	t.Helper()
	in := f.input()
	before, _ := json.Marshal(in)
	d, err := planner.PreviewChange(in, w)
	if err != nil {
		t.Fatal(err)
	}
	if after, _ := json.Marshal(in); string(before) != string(after) {
		t.Error("the preview modified its input")
	}
	words := explain.DescribeImpact(d.Impact)
	var lines []string
	for _, row := range words.Rows {
		line := row[0] + ":"
		for i := 1; i < len(row); i++ {
			if row[i] != "" {
				line += fmt.Sprintf(" %s %s;", strings.ToLower(words.Header[i]), row[i])
			}
		}
		lines = append(lines, line)
	}
	return slices.Concat(lines, words.Warnings, words.Notes)
}

func TestPreviewChange(t *testing.T) {
	web2, err := module.ParseDraft("test", []byte(`{"module":"web","place":{"replicas":1},"resources":[{"service":{"name":"web2"}}]}`))
	if err != nil {
		t.Fatal(err)
	}
	pinned := func(node string) string {
		return `{module: cron, version: ` + node[1:] + `, place: {pinned: [` + node + `]}, resources: [{service: {name: cron}}]}`
	}
	repinned, err := module.Parse("test", []byte(pinned("n2")))
	if err != nil {
		t.Fatal(err)
	}
	addReaders := func(f *fleet) {
		reading := func(name, text string) string {
			return fmt.Sprintf(`{module: %s, version: 1, place: {each_node: true}, resources: [
				{file: {path: /%[1]s, secret: true, template: "{{ secret_token }} %s"}},
				{service: {name: %[1]s, restart_on: ["file:/%[1]s"]}}]}`, name, text)
		}
		own, err := module.Parse("test", []byte(reading("own", "")))
		if err != nil {
			f.t.Fatalf("%v", err)
		}
		f.secrets, f.node("n2").Own = map[string]int64{"token": 1}, own.Resources
		f.want(reading("reader", "{{ node.hostname }}"))
		f.converge()
	}
	for _, c := range []struct {
		name       string
		w          planner.WhatIf
		prepare    func(*fleet)
		want, omit []string
	}{
		{name: "drain", w: planner.WhatIf{Event: "quiesce", Nodes: []string{"n1"}},
			want: []string{"db: stops on n1; copies left 2 of 2; available 1; minimum 1;", "web: moves n1 to n", "wiki: stops on n1; copies left 1 of 1; available 0;"},
			omit: []string{"time:", "LAST COPY"}},
		{name: "drain of a selection", w: planner.WhatIf{Event: "quiesce", Nodes: []string{"n1", "n2"}},
			want: []string{"web: moves n1 to n3;", "waits on n", "blocked: db-"}},
		{name: "reboot", w: planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n1"}},
			want: []string{"time: stops on n1; copies left 3 of 3; available 2;", "web: moves n1 to n", "wiki: stops on n1;",
				"module wiki would be unavailable"}, omit: []string{"module db", "module web"}},
		{name: "rolling reboot", w: planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n3", "n2", "n1"}},
			want: []string{"db: stops on n1, n2; copies left 2 of 2; available 1; minimum 1;", "web: moves from n1;", "unchecked: where replicas move"}},
		{name: "power cut", w: planner.WhatIf{Event: planner.WhatIfCutPower, Nodes: []string{"n1", "n2"}, Force: true},
			want: []string{"module db would have 2 of 2 placements interrupted at once"}},
		{name: "expunge", w: planner.WhatIf{Event: "expunge", Nodes: []string{"n1"}},
			want: []string{"db: removed from n1; starts anew on n3; copies left 1 of 2;", "n1: alive and connected",
				"module wiki would lose 1 of 1 placement (on n1) and abandon the data there; this gives up the LAST COPY"},
			omit: []string{"module db would lose"}},
		{name: "expunge of a dead node", w: planner.WhatIf{Event: "expunge", Nodes: []string{"n1"}}, prepare: func(f *fleet) { f.node("n1").Disconnected = true },
			want: []string{"module wiki would lose 1 of 1 placement (on n1); this gives up the LAST COPY"}, omit: []string{"alive"}},
		{name: "expunge of a selection", w: planner.WhatIf{Event: "expunge", Nodes: []string{"n1", "n2"}},
			want: []string{"web: removed from n1; starts anew on n3;", "module db would lose 2 of 2 placements (on n1, n2) and abandon the data there; this gives up the LAST COPY"}},
		{name: "the other copy is unreachable", w: planner.WhatIf{Event: "expunge", Disks: []string{"n1d1"}}, prepare: func(f *fleet) { f.node("n2").Disconnected = true },
			want: []string{"module db would lose 1 of 2 placements (on n1) and abandon the data there; this gives up the LAST COPY"}, omit: []string{"wiki"}},
		{name: "the other copy was just expunged", w: planner.WhatIf{Event: "expunge", Nodes: []string{"n1"}},
			prepare: func(f *fleet) { f.disk("n2d1").Policy = api.DiskPolicyExpunged },
			want:    []string{"module db would lose 1 of 1 placement (on n1) and abandon the data there; this gives up the LAST COPY"}},
		{name: "graceful removal", w: planner.WhatIf{Event: "graceful_remove", Nodes: []string{"n2"}},
			want: []string{"db: moves n2 to n3; copies left 2 of 2; available 2;", "time: removed from n2;"}, omit: []string{"LAST COPY"}},
		{name: "graceful removal of an only copy", w: planner.WhatIf{Event: "graceful_remove", Nodes: []string{"n1"}},
			want: []string{"wiki: waits on n1; copies left 1 of 1;", "blocked: "}, omit: []string{"LAST COPY"}},
		{name: "graceful removal that abandons it", w: planner.WhatIf{Event: "graceful_remove", Nodes: []string{"n1"}, AbandonData: []string{"wiki"}},
			want: []string{"wiki: removed from n1; starts anew on n", "LAST COPY"}, omit: []string{"blocked: "}},
		{name: "expunge of data that was left behind", w: planner.WhatIf{Event: "expunge", Nodes: []string{"n1"}},
			prepare: func(f *fleet) { f.unwant("wiki"); f.converge() }, want: []string{"module wiki would abandon the data of wiki-1 on n1"}},
		{name: "disable", w: planner.WhatIf{Event: "disable", Nodes: []string{"n2"}}, want: []string{"db: unmanaged on n2; copies left 2 of 2; available 1;"}},
		{name: "module removal", w: planner.WhatIf{RemoveModules: []string{"db"}}, want: []string{"db: removed from n1, n2; copies left 0 of 2; available 0; minimum 0;", "LAST COPY"}},
		{name: "new version", w: planner.WhatIf{AddModules: []module.Module{web2}}, want: []string{"web: restarts on n1;"}, omit: []string{"db:"}},
		{name: "secret", w: planner.WhatIf{Secret: "token"}, prepare: addReaders,
			want: []string{"reader: restarts on n1, n2, n3;", "n2: changes file:/own, service:own"}, omit: []string{"db:", "at once"}},
		{name: "secret without a rollout", w: planner.WhatIf{Secret: "token"}, prepare: func(f *fleet) {
			f.want(`{module: watcher, version: 1, place: {each_node: true}, resources: [{file: {path: /peers, template: "{{ peers.names }}"}},
				{file: {path: /watcher, secret: true, template: "{{ node_secret_token }}"}}]}`)
			addReaders(f)
		}, want: []string{"interrupts watcher: all placements get it at once"}},
		{name: "unused secret", w: planner.WhatIf{Secret: "other"}, prepare: addReaders, want: []string{"found no placement"}},
		{name: "rename", w: planner.WhatIf{Nodes: []string{"n1"}, Hostname: "m1"}, prepare: addReaders, want: []string{"reader: restarts on n1;"}},
		{name: "release", w: planner.WhatIf{Release: "wiki"}, prepare: func(f *fleet) { f.node("n1").Policy = api.PolicyGracefulRemove; f.converge() },
			want: []string{"wiki: removed from n1; starts anew on n", "LAST COPY"}},
		{name: "new pin", w: planner.WhatIf{AddModules: []module.Module{repinned}}, prepare: func(f *fleet) { f.want(pinned("n1")); f.converge() },
			want: []string{"moves n1 to n2;", "copies left 1 of 1; available 1;"}},
		{name: "forced drain of a module that keeps running", w: planner.WhatIf{Event: "quiesce", Nodes: []string{"n3"}, Force: true},
			prepare: func(f *fleet) {
				f.want(`{module: dns, version: 1, place: {each_node: true, minimum: 3}, resources: [{service: {name: dns}}]}`)
				f.converge()
			}, want: []string{"dns: keeps running on n3;", "module dns would have 2 available, below its minimum of 3"}, omit: []string{"time:"}},
		{name: "label", w: planner.WhatIf{Nodes: []string{"n1"}, Labels: map[string]api.LabelChange{"n1": {Set: map[string]string{"a": "b"}}}}, want: []string{"found no placement"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := previewFleet(t)
			if c.prepare != nil {
				c.prepare(f)
			}
			if c.w.Release != "" {
				c.w.Release = f.on(c.w.Release, "n1").ID
			}
			got := strings.Join(describePreview(t, f, c.w), "\n")
			for _, text := range slices.Concat(c.want, c.omit) {
				if want := slices.Contains(c.want, text); strings.Contains(got, text) != want {
					t.Errorf("contains %q = %t:\n%s", text, !want, got)
				}
			}
		})
	}
}

// An upgrade is undone while one replica is down and another node drains. The preview must agree with
// the planner, which waits and keeps the minimum.
func TestPreviewOfUndoKeepsTheMinimum(t *testing.T) {
	u := newUpgrade(t, 3, `"place":{"each_node":true,"minimum":2}`)
	u.budget.MaxUnavailable, u.node("n2").Claims = "1", []string{"kubernetes"}
	u.expect(api.RolloutProgressing, "rebooting pending pending")
	u.boot("n1", newImage)
	u.expect(api.RolloutProgressing, "done draining pending")
	u.raise(lifecycle.PauseRollout)
	u.breakApp("n3")
	u.advance(time.Second)

	got := strings.Join(describePreview(t, u.fleet, planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{"n1", "n2"}}), "\n")
	for text, want := range map[string]bool{"available 2; minimum 2;": true, "module app cannot spare a placement now": true,
		"below its minimum": false, "blocked: node n2": false} {
		if strings.Contains(got, text) != want {
			t.Errorf("contains %q = %t:\n%s", text, !want, got)
		}
	}
	u.raise(lifecycle.UndoRollout)
	u.node("n2").Claims = nil
	u.expect(api.RolloutProgressing, "pending unchanged")
	u.expectReport("app has 2 available and needs at least 2")
}

func TestRebootWaitsForABootRecord(t *testing.T) {
	u := newUpgrade(t, 2, `"place":{"each_node":true}`)
	u.node("n2").Boot.Unserved = true
	u.boot("n1", newImage)
	u.settle(time.Minute)
	u.expectReport("cannot reboot yet: it has no enrolled boot record")
}

func TestPreviewOfRebootWithoutBudget(t *testing.T) {
	f := previewFleet(t)
	f.budget.MaxUnavailable, f.node("n3").Policy = "1", api.PolicyQuiesce
	f.converge()
	for node, waits := range map[string]bool{"n2": true, "n3": false} {
		d, err := planner.PreviewChange(f.input(), planner.WhatIf{Event: planner.WhatIfReboot, Nodes: []string{node}})
		if err != nil {
			t.Fatal(err)
		}
		if strings.Contains(strings.Join(d.Impact.Blocked, "\n"), "the disruption budget allows 1 unavailable node") != waits {
			t.Errorf("the reboot of %s is blocked by %q", node, d.Impact.Blocked)
		}
		if waits && len(d.Report.Done)+len(d.LaterSteps) > 0 {
			t.Errorf("the preview has the steps of a turn that cannot begin: %+v", d)
		}
	}
}

func TestPreviewOfEarlierVersionNamesTheTagThatItCannotRestore(t *testing.T) {
	const digest = "web@sha256:5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03"
	text := func(version int, image string) string {
		return fmt.Sprintf(`{module: web, version: %d, place: {each_node: true}, resources: [{container: {name: web, image: %q}}]}`, version, image)
	}
	for _, c := range []struct {
		current, next string
		version       int
		want          bool
	}{
		{"web:latest", "web:latest", 1, true},
		{"web:latest", "web:latest", 3, false},
		{"web:2", "web:1", 1, false},
		{digest, digest, 1, false},
	} {
		f := newFleet(t)
		f.want(text(2, c.current))
		f.converge()
		next, err := module.Parse("test", []byte(text(c.version, c.next)))
		if err != nil {
			t.Fatal(err)
		}
		d, err := planner.PreviewChange(f.input(), planner.WhatIf{AddModules: []module.Module{next}})
		if err != nil {
			t.Fatal(err)
		}
		if got := strings.Contains(strings.Join(d.Impact.Unchecked, "\n"), "earlier contents of "+c.next); got != c.want {
			t.Errorf("%+v: unchecked is %q", c, d.Impact.Unchecked)
		}
	}
}
