package store

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

func TestRotateKey(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx := t.Context()
		k := must[api.CreatedKey](t)(s.CreateKey(ctx, start, ada, api.CreateKeyRequest{Scope: api.ScopeBooter, ExpiresIn: 7200}))
		good := func(secret string, at time.Duration) bool {
			_, until, err := s.AuthenticateUntil(ctx, start.Add(at), secret, "")
			if err == nil && (until == nil || until.After(start.Add(2*time.Hour))) {
				t.Errorf("good until %v, which is past the key's end", until)
			}
			return err == nil
		}
		second := must[api.CreatedKey](t)(s.RotateKey(ctx, start, ada, k.ID, api.KeyRotation{Overlap: 600}))
		if second.ID != k.ID || second.Secret == k.Secret || !second.OldUntil.Equal(start.Add(10*time.Minute)) {
			t.Errorf("rotated: %+v", second.APIKey)
		}
		if !good(k.Secret, 0) || !good(second.Secret, 0) || good(k.Secret, 10*time.Minute) || !good(second.Secret, 10*time.Minute) {
			t.Error("both are good for the overlap, and the new one after it")
		}
		third := must[api.CreatedKey](t)(s.RotateKey(ctx, start, ada, k.ID, api.KeyRotation{}))
		if good(k.Secret, 0) || good(second.Secret, 0) || !good(third.Secret, 0) || good(third.Secret, 2*time.Hour) {
			t.Error("without an overlap only the new one is good, until the key's end")
		}
		_, err := s.RotateKey(ctx, start, ada, k.ID, api.KeyRotation{Overlap: 8 * 86400})
		wantCode(t, err, api.CodeInvalid)
		_, err = s.RotateKey(ctx, start.Add(3*time.Hour), ada, k.ID, api.KeyRotation{})
		wantCode(t, err, api.CodeConflict)
		_, err = s.RotateKey(ctx, start, ada, "aaaaaaaaaaaa", api.KeyRotation{})
		wantCode(t, err, api.CodeNotFound)
		site(t, s)
		member(t, s, boxNo(1), start)
		_, m := lookAt(t, s, boxNo(1).uuid)
		_, err = s.RotateKey(ctx, start, ada, m.reg.BoundKeyID, api.KeyRotation{})
		wantCode(t, err, api.CodeConflict)
		if text := dump(t, behind(t, s)); strings.Contains(text, second.Secret[17:]) {
			t.Error("a secret is kept in the clear")
		}
		healthy(t, s)
	})
}

func TestOperatorsChange(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx := t.Context()
		const old, fresh = "correct horse battery", "another horse battery"
		must[bool](t)(s.FirstOperator(ctx, start, "ada", old))
		login := func(name, password string) (string, error) {
			tok, err := s.Login(ctx, start, "", api.Login{Name: name, Password: password})
			return tok.Token, err
		}
		last := func(err error) {
			t.Helper()
			wantCode(t, err, api.CodeConflict)
			if !strings.Contains(err.Error(), "nobody else is an admin") {
				t.Error(err)
			}
		}
		last(s.RemoveOperator(ctx, start, ada, "ada"))
		_, err := s.ChangeOperator(ctx, start, ada, "ada", api.OperatorChange{Role: api.Viewer})
		last(err)

		must[api.Operator](t)(s.CreateOperator(ctx, start, ada, api.CreateOperatorRequest{Name: "vic", Role: api.Viewer, Password: old}))
		tok := must[string](t)(login("vic", old))
		if o := must[api.Operator](t)(s.ChangeOperator(ctx, start, ada, "vic", api.OperatorChange{Role: api.Admin})); o.Role != api.Admin {
			t.Errorf("changed: %+v", o)
		}
		if c := must[api.Caller](t)(s.Authenticate(ctx, start, tok, "")); c.Role != api.Admin {
			t.Errorf("an old token speaks with the old role: %+v", c)
		}
		must[api.Operator](t)(s.ChangeOperator(ctx, start, ada, "ada", api.OperatorChange{Role: api.Viewer})) // now there is another
		must[api.Operator](t)(s.ChangeOperator(ctx, start, ada, "vic", api.OperatorChange{Password: fresh}))
		_, err = s.Authenticate(ctx, start, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = login("vic", old)
		wantCode(t, err, api.CodeUnauthenticated)

		vic := api.Caller{Operator: "vic", Role: api.Admin}
		tok = must[string](t)(login("vic", fresh))
		wantCode(t, s.ChangePassword(ctx, start, vic, api.PasswordChange{Old: old, New: old}), api.CodeForbidden)
		wantCode(t, s.ChangePassword(ctx, start, vic, api.PasswordChange{Old: fresh, New: "short"}), api.CodeInvalid)
		must[api.Caller](t)(s.Authenticate(ctx, start, tok, ""))
		if err := s.ChangePassword(ctx, start, vic, api.PasswordChange{Old: fresh, New: old}); err != nil {
			t.Fatal(err)
		}
		_, err = s.Authenticate(ctx, start, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		last(s.RemoveOperator(ctx, start, ada, "vic"))
		tok = must[string](t)(login("ada", old))
		if err := s.RemoveOperator(ctx, start, vic, "ada"); err != nil {
			t.Fatal(err)
		}
		wantCode(t, s.RemoveOperator(ctx, start, vic, "ada"), api.CodeNotFound)
		_, err = s.Authenticate(ctx, start, tok, "")
		wantCode(t, err, api.CodeUnauthenticated)
		_, err = s.ChangeOperator(ctx, start, vic, "ada", api.OperatorChange{Role: api.Admin})
		wantCode(t, err, api.CodeNotFound)
		_, err = s.ChangeOperator(ctx, start, vic, "vic", api.OperatorChange{})
		wantCode(t, err, api.CodeInvalid)
		healthy(t, s)
	})
}

// Vectors from the paper that describes the function.
func TestSHA512Crypt(t *testing.T) {
	for _, c := range []struct {
		password, salt string
		want           string
	}{
		{"Hello world!", "saltstring", "$6$saltstring$svn8UoSVapNtMuq1ukKS4tPQd8iKwSMHWjl/O817G3uBnIFNjnQJuesI68u4OTLiBFdcbYEdFCoEOfaS35inz1"},
		{"a very much longer text to encrypt.  This one even stretches over morethan one line.", "anotherlongsalts", "$6$anotherlongsalts$zCB2J77iwc/56nB80mcnR6gCDELuiqcwDzPCm3OZnzRQyxT9pVMJ2vfOf0YI0AvrvfVu.AqASga4nxwhEPO7Z0"},
	} {
		got := sha512crypt(c.password, c.salt)
		if got != c.want || !cryptHash.MatchString(got) {
			t.Errorf("%s\n%s, want\n%s", c.salt, got, c.want)
		}
	}
}

func TestRootPassword(t *testing.T) {
	engines(t, func(t *testing.T, s *Store) {
		ctx := t.Context()
		site(t, s)
		b, other := boxNo(1), boxNo(2)
		_, err := s.SetRootPassword(ctx, start, ada, b.uuid, api.RootPassword{Password: "a root password"})
		wantCode(t, err, api.CodeNotFound)
		member(t, s, b, start)
		member(t, s, other, start)
		for _, p := range []api.RootPassword{{}, {Password: "short"}, {Password: "two\nlines of it"}, {Hash: "$1$md5$abc"}, {Password: "a root password", Hash: "$6$x$y"},
			{Hash: "$6$salt$" + strings.Repeat("a", 85) + "|"}, {Hash: "$6$sa&t$" + strings.Repeat("a", 86)}, {Hash: "$6$salt$" + strings.Repeat("a", 86) + "\n"}, {Hash: "$6$salt,$" + strings.Repeat("a", 86)}} {
			_, err := s.SetRootPassword(ctx, start, ada, b.uuid, p)
			wantCode(t, err, api.CodeInvalid)
		}
		feed := must[api.BooterFeed](t)(s.BooterFeed(ctx, 0))
		hash := "$6$salt$" + strings.Repeat("Zz", 43)
		set := must[api.RootPasswordSet](t)(s.SetRootPassword(ctx, start, ada, b.uuid, api.RootPassword{Hash: hash}))
		if set.SetBy != "operator:ada" || !set.SetAt.Equal(start) {
			t.Errorf("set: %+v", set)
		}
		// Booters hear that there is one, and of which record.
		feed = must[api.BooterFeed](t)(s.BooterFeed(ctx, feed.Seq))
		if len(feed.Records) != 1 || feed.Records[0].MAC != b.mac || !feed.Records[0].RootPassword {
			t.Errorf("feed: %+v", feed.Records)
		}
		nonce := strings.Repeat("ab", 16)
		take := func(mac, nonce string) (string, error) {
			v, err := s.TakeRootPassword(ctx, start, booterCaller, mac, api.BootSecretRequest{Booter: "b1", Nonce: nonce})
			return v.RootPasswordHash, err
		}
		_, err = take(other.mac, nonce)
		wantCode(t, err, api.CodeNotFound)
		_, err = take(b.mac, "short")
		wantCode(t, err, api.CodeInvalid)
		if got := must[string](t)(take(b.mac, nonce)); got != hash {
			t.Errorf("taken %q", got)
		}
		_, err = take(b.mac, nonce)
		wantCode(t, err, api.CodeConflict)
		must[string](t)(take(b.mac, strings.Repeat("cd", 16))) // the next boot
		if r := must[api.Registration](t)(s.Registration(ctx, b.uuid)); r.RootPassword == nil || r.RootPassword.FetchedAt == nil {
			t.Errorf("shown: %+v", r.RootPassword)
		}
		if text := dump(t, behind(t, s)); strings.Contains(text, hash) || strings.Contains(text, strings.Repeat("Zz", 20)) {
			t.Error("the hash is kept in the clear")
		}
		// Only an enrolled boot gets it: no rescue, no machine that is out.
		mode := api.RescueMode
		must[api.BootRecord](t)(s.SetBootRecord(ctx, start, ada, b.mac, api.BootChange{Mode: &mode}))
		_, err = take(b.mac, nonce)
		wantCode(t, err, api.CodeConflict)
		mode = api.NormalMode
		must[api.BootRecord](t)(s.SetBootRecord(ctx, start, ada, b.mac, api.BootChange{Mode: &mode}))
		must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, b.uuid, lifecycle.Disable))
		_, err = take(b.mac, nonce)
		wantCode(t, err, api.CodeNotFound)
		for range 2 {
			if err := s.ClearRootPassword(ctx, start, ada, b.uuid); err != nil {
				t.Fatal(err)
			}
		}
		if r := must[api.Registration](t)(s.Registration(ctx, b.uuid)); r.RootPassword != nil {
			t.Error("it is still there")
		}
		healthy(t, s)
	})
}
