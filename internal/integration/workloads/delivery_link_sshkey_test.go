package workloads_test

import (
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/testbed"
)

func TestLinkDeliversSSHKeys(t *testing.T) {
	keys := []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIIS63ebfnCFJChgQyK0mc3lgdo7s0Z5ItsjMdMX7tH/z ada@laptop"}
	f := NewReplicaPair(t)
	setKeys := func(keys []string) {
		p := api.DefaultBootPolicy()
		p.SSHKeys = keys
		_, err := f.A.As(api.Caller{Operator: "ada", Role: api.Admin}).SetBootPolicy(t.Context(), p)
		f.OK(err)
	}
	check := func(digest string) (*[]string, bool) {
		q := f.Poll(f.A, api.LinkPoll{Capability: api.Capability, SSHKeysDigest: digest})
		defer q.End()
		a, hasUpdate, err := q.Check(t.Context())
		f.OK(err)
		return a.SSHKeys, hasUpdate
	}
	setKeys(keys)
	current := api.SSHKeysDigest([]byte(keys[0] + "\n"))
	if got, hasUpdate := check(api.SSHKeysDigest(nil)); got == nil || !slices.Equal(*got, keys) || !hasUpdate {
		t.Errorf("a node without keys got %v, update %t", got, hasUpdate)
	}
	for _, digest := range []string{current, ""} { // up to date, or not booted by muster
		if got, hasUpdate := check(digest); got != nil || hasUpdate {
			t.Errorf("digest %q: got %v, update %t", digest, got, hasUpdate)
		}
	}

	// Removing the last key wakes the node's poll, which gets an empty list.
	updates, leave, err := f.A.Core.Watcher.Subscribe(t.Context(), f.Node.NodeID)
	f.OK(err)
	defer leave()
	setKeys(nil)
	select {
	case <-updates:
	case <-time.After(testbed.Patience):
		t.Error("the poll was not woken")
	}
	if got, hasUpdate := check(current); got == nil || *got == nil || len(*got) > 0 || !hasUpdate {
		t.Errorf("after the revocation: got %v, update %t", got, hasUpdate)
	}
}
