package machines_test

import (
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

func TestRootPassword(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, other := MachineNo(1), MachineNo(2)
		_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{b.UUID}, RootPassword: &api.RootPassword{Password: "a root password"},
		})
		WantCode(t, err, api.CodeNotFound)
		SetUpNode(t, s, b, StartTime)
		SetUpNode(t, s, other, StartTime)
		for _, p := range []api.RootPassword{{}, {Password: "short"}, {Password: "two\nlines of it"}, {Hash: "$1$md5$abc"}, {Password: "a root password", Hash: "$6$x$y"},
			{Hash: "$6$salt$" + strings.Repeat("a", 85) + "|"}, {Hash: "$6$sa&t$" + strings.Repeat("a", 86)}, {Hash: "$6$salt$" + strings.Repeat("a", 86) + "\n"}, {Hash: "$6$salt,$" + strings.Repeat("a", 86)}} {
			_, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{b.UUID}, RootPassword: &p})
			WantCode(t, err, api.CodeInvalid)
		}
		feed := Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, 0))
		hash := "$6$salt$" + strings.Repeat("Zz", 43)
		set := Must[[]api.MachineSettings](t)(s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{
			IDs: []string{b.UUID}, RootPassword: &api.RootPassword{Hash: hash},
		}))[0].RootPassword
		if set.SetBy != "operator:ada" || !set.SetAt.Equal(StartTime) {
			t.Errorf("set: %+v", set)
		}
		// The booter feed marks the record that has a root password.
		feed = Must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, BooterCaller, feed.Seq))
		if len(feed.Records) != 1 || feed.Records[0].MAC != b.MAC || !feed.Records[0].RootPassword {
			t.Errorf("feed: %+v", feed.Records)
		}
		nonce := strings.Repeat("ab", 16)
		take := func(mac, nonce string) (string, error) {
			v, err := s.At(StartTime, BooterCaller).TakeRootPassword(ctx, mac, api.BootSecretRequest{Booter: "b1", Nonce: nonce})
			return v.RootPasswordHash, err
		}
		_, err = take(other.MAC, nonce)
		WantCode(t, err, api.CodeNotFound)
		_, err = take(b.MAC, "short")
		WantCode(t, err, api.CodeInvalid)
		if got := Must[string](t)(take(b.MAC, nonce)); got != hash {
			t.Errorf("fetched hash %q", got)
		}
		_, err = take(b.MAC, nonce)
		WantCode(t, err, api.CodeConflict)
		Must[string](t)(take(b.MAC, strings.Repeat("cd", 16))) // the next boot
		if r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)); r.RootPassword == nil || r.RootPassword.FetchedAt == nil {
			t.Errorf("shown: %+v", r.RootPassword)
		}
		if text := DumpDB(t, RawDB(t, s)); strings.Contains(text, hash) || strings.Contains(text, strings.Repeat("Zz", 20)) {
			t.Error("the hash is stored in the clear")
		}
		// Only a normal boot of an approved machine gets it: not a rescue boot or a
		// disabled machine.
		mode := api.RescueMode
		Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(ctx, b.MAC, api.BootChange{Mode: &mode}))
		_, err = take(b.MAC, nonce)
		WantCode(t, err, api.CodeConflict)
		mode = api.NormalMode
		Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(ctx, b.MAC, api.BootChange{Mode: &mode}))
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		_, err = take(b.MAC, nonce)
		WantCode(t, err, api.CodeNotFound)
		for range 2 {
			if _, err := s.At(StartTime, Ada).ChangeMachines(ctx, api.MachineChange{IDs: []string{b.UUID}, ClearRootPassword: true}); err != nil {
				t.Fatal(err)
			}
		}
		if r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)); r.RootPassword != nil {
			t.Error("the root password was not cleared")
		}
		CheckStore(t, s)
	})
}
