package module_test

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api/module"
)

func parseWith(fields string) (module.Module, error) {
	return module.ParseDraft("test", []byte("module: store\nplace: {each_node: true}\nresources: [{file: {path: /etc/store, content: x}}]\n"+fields))
}

func TestCommandsAreValidated(t *testing.T) {
	for fields, want := range map[string]string{
		`health: {command: []}`:                               "health.command: must be a list that starts with a program",
		`health: {ok_to_stop: ["store ok"]}`:                  "no shell is used",
		`hand_over: {evacuate: [store, "{{ disk.size }}"]}`:   `hand_over.evacuate: unknown variable "disk.size"`,
		`hand_over: {forget: [store, "{{ secret_key }}"]}`:    "visible in the process list",
		`hand_over: {cancel: [store]}`:                        "requires hand_over.evacuate",
		`hand_over: {drain: [store]}`:                         "hand_over.drain: unknown field",
		`hand_over: {}`:                                       "must have evacuate, forget, or leaving and arriving",
		"base: true\nhand_over: {evacuate: [/usr/bin/store]}": "a base module cannot hold data",
	} {
		if _, err := parseWith(fields); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", fields, err, want)
		}
	}
}

func TestCommandsOfAModule(t *testing.T) {
	m, err := parseWith(`
health: {ok_to_stop: [store, ok]}
hand_over: {evacuate: [store, evacuate, "{{ node.labels.rack }}"]}`)
	if err != nil {
		t.Fatal(err)
	}
	if !m.HoldsData() || m.Health.ProbesPort() || !slices.Equal(m.RequiredLabels(), []string{"rack"}) || !slices.Equal(m.Redacted().HandOver.Evacuate, m.HandOver.Evacuate) {
		t.Errorf("stateful: %t, probes a port: %t, labels: %v, redacted: %v", m.HoldsData(), m.Health.ProbesPort(), m.RequiredLabels(), m.Redacted().HandOver)
	}
	if corrected, _ := parseWith(`hand_over: {evacuate: [store, out]}`); !m.SameWorkload(&corrected) {
		t.Error("correcting the commands restarts the placements")
	}
}
