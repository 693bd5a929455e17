package machines_test

import (
	"encoding/base64"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func tokenState(t testing.TB, s *Fixture, id string, at time.Duration) api.TokenState {
	t.Helper()
	for _, e := range listTokens(t, s, StartTime.Add(at)) {
		if e.ID == id {
			return e.State
		}
	}
	t.Fatalf("token %s is not listed", id)
	return ""
}

func TestTokenEnrollment(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{Comment: "rack 7"})
		if tok.State != api.TokenUnused || !tok.ExpiresAt.Equal(StartTime.Add(time.Hour)) || tok.CreatedBy != "operator:ada" {
			t.Fatalf("%+v", tok)
		}
		q := b.EnrollRequest(tok, secret, 1)
		wrong := q
		wrong.Secret = base64.RawURLEncoding.EncodeToString(make([]byte, 32))
		_, err := s.Registration.RedeemToken(ctx, StartTime, Anonymous, wrong)
		WantCode(t, err, api.CodeUnauthenticated)
		unknown := q
		unknown.TokenID = "aaaaaaaaaaaa"
		_, unknownErr := s.Registration.RedeemToken(ctx, StartTime, Anonymous, unknown)
		if unknownErr == nil || unknownErr.Error() != err.Error() {
			t.Errorf("a wrong secret (%v) is distinguishable from an unknown token (%v)", err, unknownErr)
		}
		if st := tokenState(t, s, tok.ID, 0); st != api.TokenUnused {
			t.Fatalf("a wrong secret changed the token to %s", st)
		}

		reply := Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, q))
		if reply.State != api.Approved || reply.NodeID == "" || reply.EnrollmentOutcome.Outcome != "new_node" || reply.EnrollmentOutcome.NodeID != reply.NodeID {
			t.Fatalf("%+v", reply)
		}
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, reply.APIKey, ""))
		r := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID))
		if c.ServerUUID != b.UUID || r.EnrollmentMethod != api.EnrollByToken || r.BoundKeyID != c.KeyID || r.Hostname != "node-1" || r.NodeID != reply.NodeID {
			t.Fatalf("%+v as %+v", r, c)
		}
		Must[api.Registration](t)(s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: b.Sysinfo()}))
		if rs := Must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{})); len(rs) != 0 {
			t.Errorf("token enrollment created boot records: %+v", rs)
		}
		if ts := listTokens(t, s, StartTime); len(ts) != 1 || ts[0].State != api.TokenUsed || ts[0].UsedBy != b.UUID || ts[0].Comment != "rack 7" {
			t.Errorf("%+v", ts)
		}
		// A used token is rejected, for other machines and for the same one.
		_, err = s.Registration.RedeemToken(ctx, StartTime, Anonymous, MachineNo(2).EnrollRequest(tok, secret, 1))
		WantCode(t, err, api.CodeConflict)
		_, err = s.Registration.RedeemToken(ctx, StartTime, Anonymous, b.EnrollRequest(tok, secret, 2))
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "--as "+reply.NodeID) {
			t.Errorf("the error names no remedy: %v", err)
		}
		WantCode(t, s.At(StartTime, Ada).RevokeEnrollmentToken(ctx, tok.ID), api.CodeConflict)
		CheckStore(t, s)
	})
}

// After a lost response, a timely retry with the same nonce gets a new key and revokes
// the lost one.
func TestEnrollmentRetryAfterLostResponse(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		q := b.EnrollRequest(tok, secret, 1)
		lost := Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, q))
		again := Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime.Add(api.EnrollmentRetryWindow-time.Second), Anonymous, q))
		if again.NodeID != lost.NodeID || again.APIKey == lost.APIKey {
			t.Fatalf("%+v after %+v", again, lost)
		}
		_, err := s.CallerOf(ctx, StartTime, lost.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		Must[api.Caller](t)(s.CallerOf(ctx, StartTime, again.APIKey, ""))
		stolen := MachineNo(2).EnrollRequest(tok, secret, 1) // the same nonce, another machine
		_, err = s.Registration.RedeemToken(ctx, StartTime, Anonymous, stolen)
		WantCode(t, err, api.CodeConflict)
		_, err = s.Registration.RedeemToken(ctx, StartTime.Add(api.EnrollmentRetryWindow), Anonymous, q)
		WantCode(t, err, api.CodeConflict)

		// After the retry window, the machine needs a token for its node, or must be
		// disabled and use a plain token.
		named, namedSecret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: lost.NodeID})
		if named.EnrollmentOutcome == nil || named.EnrollmentOutcome.Outcome != "same_node" {
			t.Errorf("issued: %+v", named)
		}
		third := Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, b.EnrollRequest(named, namedSecret, 3)))
		if third.NodeID != lost.NodeID || third.EnrollmentOutcome.Outcome != "same_node" {
			t.Fatalf("%+v", third)
		}
		_, err = s.CallerOf(ctx, StartTime, again.APIKey, "")
		WantCode(t, err, api.CodeUnauthenticated)
		// Retrying the old token must not revoke the new key.
		_, err = s.Registration.RedeemToken(ctx, StartTime.Add(time.Second), Anonymous, q)
		WantCode(t, err, api.CodeConflict)
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
		_, err = s.Registration.RedeemToken(ctx, StartTime.Add(time.Second), Anonymous, b.EnrollRequest(named, namedSecret, 3))
		WantCode(t, err, api.CodeConflict)
		plain, plainSecret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		if last := Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, b.EnrollRequest(plain, plainSecret, 4))); last.NodeID != lost.NodeID {
			t.Errorf("a machine that was only disabled enrolled as %+v", last)
		}
		CheckStore(t, s)
	})
}

func TestTokenExpiryAndRevocation(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		for _, n := range []int{-1, 1, 59, 30*24*3600 + 1} {
			_, _, err := s.Registration.CreateEnrollmentToken(ctx, StartTime, Ada, api.IssueEnrollmentTokenRequest{ExpiresIn: n})
			WantCode(t, err, api.CodeInvalid)
		}
		_, _, err := s.Registration.CreateEnrollmentToken(ctx, StartTime, Ada, api.IssueEnrollmentTokenRequest{AsNode: "nowhere"})
		WantCode(t, err, api.CodeInvalid)
		old, oldSecret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 60})
		_, err = s.Registration.RedeemToken(ctx, StartTime.Add(time.Minute), Anonymous, b.EnrollRequest(old, oldSecret, 1))
		WantCode(t, err, api.CodeConflict)
		if a, z := tokenState(t, s, old.ID, 59*time.Second), tokenState(t, s, old.ID, time.Minute); a != api.TokenUnused || z != api.TokenExpired {
			t.Errorf("%s, then %s", a, z)
		}
		back, backSecret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		for range 2 {
			if err := s.At(StartTime, Ada).RevokeEnrollmentToken(ctx, back.ID); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Registration.RedeemToken(ctx, StartTime, Anonymous, b.EnrollRequest(back, backSecret, 1))
		WantCode(t, err, api.CodeConflict)
		if st := tokenState(t, s, back.ID, 0); st != api.TokenRevoked {
			t.Errorf("%s", st)
		}
		WantCode(t, s.At(StartTime, Ada).RevokeEnrollmentToken(ctx, "aaaaaaaaaaaa"), api.CodeNotFound)
		WantCode(t, s.At(StartTime, Ada).RevokeEnrollmentToken(ctx, "musen1_whole-token"), api.CodeInvalid)
		if n := CountAuditEntries(t, s, registration.TokenSubject(back.ID), "revoke_token"); n != 1 {
			t.Errorf("revoked %d times", n)
		}
		if rs := Must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{})); len(rs) != 0 {
			t.Errorf("%+v", rs)
		}
		CheckStore(t, s)
	})
}

func redeemRace(t *testing.T, stores ...*Fixture) {
	tok, secret := IssueToken(t, stores[0], api.IssueEnrollmentTokenRequest{})
	var won atomic.Int64
	for _, err := range RunConcurrently(50, func(i int) error {
		_, err := stores[i%len(stores)].Registration.RedeemToken(t.Context(), StartTime, Anonymous, MachineNo(i).EnrollRequest(tok, secret, i))
		if err == nil {
			won.Add(1)
		} else if api.IsCode(err, api.CodeConflict) {
			err = nil
		}
		return err
	}) {
		if err != nil {
			t.Fatal(err)
		}
	}
	rs := Must[[]api.Registration](t)(api.All(t.Context(), stores[0].Registrations, api.RegistrationFilter{}))
	t.Logf("50 machines redeem one token: %d enrolled, %d registrations", won.Load(), len(rs))
	if won.Load() != 1 || len(rs) != 1 {
		t.Errorf("%d machines enrolled, want 1", won.Load())
	}
	CheckStore(t, stores[0])
}

func TestConcurrentTokenRedemption(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) { redeemRace(t, s) })
	t.Run("two processes", func(t *testing.T) {
		url := PostgresURL(t)
		redeemRace(t, NewFixture(t, url), NewFixture(t, url))
	})
}

// TestReenrollment checks that every enrollment method follows the same re-enrollment
// rule.
func TestReenrollment(t *testing.T) {
	clock := StartTime
	now := func() time.Time { clock = clock.Add(time.Second); return clock } // distinct times order a machine's nodes
	methods := map[string]func(t *testing.T, s *Fixture, b Machine) (api.EnrollmentOutcome, error){
		"code": func(t *testing.T, s *Fixture, b Machine) (api.EnrollmentOutcome, error) {
			r, err := s.Registration.SaveRegistration(t.Context(), now(), Anonymous, b.RegisterRequest())
			if err != nil {
				return api.EnrollmentOutcome{}, err
			}
			reg := Must[api.Registration](t)(s.At(now(), Ada).ApproveCode(t.Context(), api.CodeApproval{Code: r.ApprovalCode}))
			return *reg.EnrollmentOutcome, nil
		},
		"token": func(t *testing.T, s *Fixture, b Machine) (api.EnrollmentOutcome, error) {
			tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
			r, err := s.Registration.RedeemToken(t.Context(), now(), Anonymous, b.EnrollRequest(tok, secret, 9))
			return r.EnrollmentOutcome, err
		},
	}
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		n := 0
		for name, method := range methods {
			n++
			b, ctx := MachineNo(n), t.Context()
			first, err := method(t, s, b)
			if err != nil || first.Outcome != "new_node" {
				t.Fatalf("%s: %+v, %v", name, first, err)
			}
			_, err = method(t, s, b)
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "disable its registration") || !strings.Contains(err.Error(), "--as "+first.NodeID) {
				t.Errorf("%s: live node: %v", name, err)
			}
			Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
			predicted := Must[api.Registration](t)(s.Registration.Registration(ctx, b.UUID)).EnrollmentOutcome
			second, err := method(t, s, b)
			if err != nil || predicted == nil || predicted.Outcome != "same_node" || second.Outcome != "same_node" || second.NodeID != first.NodeID {
				t.Errorf("%s: disabled: predicted %+v, got %+v, %v", name, predicted, second, err)
			}
			Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable))
			if err := s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID); err != nil { // this decommissions its node
				t.Fatal(err)
			}
			third, err := method(t, s, b)
			if err != nil || third.Outcome != "new_node" || third.NodeID == first.NodeID || !strings.Contains(third.Reason, first.NodeID) {
				t.Errorf("%s: decommissioned: %+v, %v", name, third, err)
			}
		}
		// A token's node is validated both when it is issued and when it is redeemed.
		a, z := MachineNo(1), MachineNo(2)
		node := Must[api.Registration](t)(s.Registration.Registration(t.Context(), a.UUID)).NodeID
		tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: node})
		_, err := s.Registration.RedeemToken(t.Context(), now(), Anonymous, z.EnrollRequest(tok, secret, 1))
		WantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "live node") {
			t.Errorf("a live machine redeeming another node's token: %v", err)
		}
		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(t.Context(), a.UUID, lifecycle.Disable))
		if err := s.At(StartTime, Ada).DeleteRegistration(t.Context(), a.UUID, a.UUID); err != nil {
			t.Fatal(err)
		}
		_, err = s.Registration.RedeemToken(t.Context(), now(), Anonymous, a.EnrollRequest(tok, secret, 1))
		WantCode(t, err, api.CodeConflict)
		_, _, err = s.Registration.CreateEnrollmentToken(t.Context(), StartTime, Ada, api.IssueEnrollmentTokenRequest{AsNode: node})
		WantCode(t, err, api.CodeConflict)
		// A machine that awaits or is running setup cannot use a token.
		SetUpSite(t, s)
		w := MachineNo(41)
		AnnounceAndSurvey(t, s, w, StartTime)
		if c := Must[api.Registration](t)(s.Registration.Registration(t.Context(), w.UUID)).EnrollmentOutcome; c == nil || c.Outcome != "new_node" {
			t.Errorf("awaiting setup: %+v", c)
		}
		plain, plainSecret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		_, err = s.Registration.RedeemToken(t.Context(), now(), Anonymous, w.EnrollRequest(plain, plainSecret, 1))
		WantCode(t, err, api.CodeConflict)
		CheckStore(t, s)
	})
}

func listTokens(t testing.TB, s *Fixture, now time.Time) []api.EnrollmentToken {
	t.Helper()
	return Must[api.Page[api.EnrollmentToken]](t)(s.At(now, api.SystemCaller).EnrollmentTokens(t.Context(), api.EnrollmentTokenFilter{})).Items
}
