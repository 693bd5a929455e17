package fleet

import (
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

func TestRootPassword(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, other := machineNo(1), machineNo(2)
		_, err := s.At(startTime, ada).SetRootPassword(ctx, b.uuid, api.RootPassword{Password: "a root password"})
		wantCode(t, err, api.CodeNotFound)
		setUpNode(t, s, b, startTime)
		setUpNode(t, s, other, startTime)
		for _, p := range []api.RootPassword{{}, {Password: "short"}, {Password: "two\nlines of it"}, {Hash: "$1$md5$abc"}, {Password: "a root password", Hash: "$6$x$y"},
			{Hash: "$6$salt$" + strings.Repeat("a", 85) + "|"}, {Hash: "$6$sa&t$" + strings.Repeat("a", 86)}, {Hash: "$6$salt$" + strings.Repeat("a", 86) + "\n"}, {Hash: "$6$salt,$" + strings.Repeat("a", 86)}} {
			_, err := s.At(startTime, ada).SetRootPassword(ctx, b.uuid, p)
			wantCode(t, err, api.CodeInvalid)
		}
		feed := must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, 0))
		hash := "$6$salt$" + strings.Repeat("Zz", 43)
		set := must[api.RootPasswordSet](t)(s.At(startTime, ada).SetRootPassword(ctx, b.uuid, api.RootPassword{Hash: hash}))
		if set.SetBy != "operator:ada" || !set.SetAt.Equal(startTime) {
			t.Errorf("set: %+v", set)
		}
		// The booter feed marks the record that has a root password.
		feed = must[api.BooterFeed](t)(s.Netboot.BooterFeed(ctx, feed.Seq))
		if len(feed.Records) != 1 || feed.Records[0].MAC != b.mac || !feed.Records[0].RootPassword {
			t.Errorf("feed: %+v", feed.Records)
		}
		nonce := strings.Repeat("ab", 16)
		take := func(mac, nonce string) (string, error) {
			v, err := s.At(startTime, booterCaller).TakeRootPassword(ctx, mac, api.BootSecretRequest{Booter: "b1", Nonce: nonce})
			return v.RootPasswordHash, err
		}
		_, err = take(other.mac, nonce)
		wantCode(t, err, api.CodeNotFound)
		_, err = take(b.mac, "short")
		wantCode(t, err, api.CodeInvalid)
		if got := must[string](t)(take(b.mac, nonce)); got != hash {
			t.Errorf("fetched hash %q", got)
		}
		_, err = take(b.mac, nonce)
		wantCode(t, err, api.CodeConflict)
		must[string](t)(take(b.mac, strings.Repeat("cd", 16))) // the next boot
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)); r.RootPassword == nil || r.RootPassword.FetchedAt == nil {
			t.Errorf("shown: %+v", r.RootPassword)
		}
		if text := dumpDB(t, rawDB(t, s)); strings.Contains(text, hash) || strings.Contains(text, strings.Repeat("Zz", 20)) {
			t.Error("the hash is stored in the clear")
		}
		// Only a normal boot of an approved machine gets it: not a rescue boot or a
		// disabled machine.
		mode := api.RescueMode
		must[api.BootRecord](t)(s.At(startTime, ada).SetBootRecord(ctx, b.mac, api.BootChange{Mode: &mode}))
		_, err = take(b.mac, nonce)
		wantCode(t, err, api.CodeConflict)
		mode = api.NormalMode
		must[api.BootRecord](t)(s.At(startTime, ada).SetBootRecord(ctx, b.mac, api.BootChange{Mode: &mode}))
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		_, err = take(b.mac, nonce)
		wantCode(t, err, api.CodeNotFound)
		for range 2 {
			if err := s.At(startTime, ada).ClearRootPassword(ctx, b.uuid); err != nil {
				t.Fatal(err)
			}
		}
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)); r.RootPassword != nil {
			t.Error("the root password was not cleared")
		}
		checkStore(t, s)
	})
}
