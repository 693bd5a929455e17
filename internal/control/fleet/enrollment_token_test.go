package fleet

import (
	"encoding/base64"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/lifecycle"
)

func (b testMachine) enrollRequest(tok api.IssuedEnrollmentToken, secret []byte, nonce int) api.EnrollRequest {
	return api.EnrollRequest{TokenID: tok.ID, Secret: base64.RawURLEncoding.EncodeToString(secret), Nonce: fmt.Sprintf("%032x", nonce),
		ServerUUID: b.uuid, Hostname: "node-1", Sysinfo: b.sysinfo()}
}

func issueToken(t testing.TB, s *Fleet, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, []byte) {
	t.Helper()
	tok, secret, err := s.Registration.CreateEnrollmentToken(t.Context(), startTime, ada, n)
	if err != nil {
		t.Fatal(err)
	}
	return tok, secret
}

func tokenState(t testing.TB, s *Fleet, id string, at time.Duration) api.TokenState {
	t.Helper()
	for _, e := range listTokens(t, s, startTime.Add(at)) {
		if e.ID == id {
			return e.State
		}
	}
	t.Fatalf("token %s is not listed", id)
	return ""
}

func TestTokenEnrollment(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{Comment: "rack 7"})
		if tok.State != api.TokenUnused || !tok.ExpiresAt.Equal(startTime.Add(time.Hour)) || tok.CreatedBy != "operator:ada" {
			t.Fatalf("%+v", tok)
		}
		q := b.enrollRequest(tok, secret, 1)
		wrong := q
		wrong.Secret = base64.RawURLEncoding.EncodeToString(make([]byte, 32))
		_, err := s.Registration.RedeemToken(ctx, startTime, anonymous, wrong)
		wantCode(t, err, api.CodeUnauthenticated)
		unknown := q
		unknown.TokenID = "aaaaaaaaaaaa"
		_, unknownErr := s.Registration.RedeemToken(ctx, startTime, anonymous, unknown)
		if unknownErr == nil || unknownErr.Error() != err.Error() {
			t.Errorf("a wrong secret (%v) is distinguishable from an unknown token (%v)", err, unknownErr)
		}
		if st := tokenState(t, s, tok.ID, 0); st != api.TokenUnused {
			t.Fatalf("a wrong secret changed the token to %s", st)
		}

		reply := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, q))
		if reply.State != api.Approved || reply.NodeID == "" || reply.EnrollmentOutcome.Outcome != "new_node" || reply.EnrollmentOutcome.NodeID != reply.NodeID {
			t.Fatalf("%+v", reply)
		}
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, reply.APIKey, ""))
		r := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid))
		if c.ServerUUID != b.uuid || r.EnrollmentMethod != api.EnrollByToken || r.BoundKeyID != c.KeyID || r.Hostname != "node-1" || r.NodeID != reply.NodeID {
			t.Fatalf("%+v as %+v", r, c)
		}
		must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: b.sysinfo()}))
		if rs := must[[]api.BootRecord](t)(api.All(ctx, s.Netboot.BootRecords, api.BootFilter{})); len(rs) != 0 {
			t.Errorf("token enrollment created boot records: %+v", rs)
		}
		if ts := listTokens(t, s, startTime); len(ts) != 1 || ts[0].State != api.TokenUsed || ts[0].UsedBy != b.uuid || ts[0].Comment != "rack 7" {
			t.Errorf("%+v", ts)
		}
		// A used token is rejected, for other machines and for the same one.
		_, err = s.Registration.RedeemToken(ctx, startTime, anonymous, machineNo(2).enrollRequest(tok, secret, 1))
		wantCode(t, err, api.CodeConflict)
		_, err = s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(tok, secret, 2))
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "--as "+reply.NodeID) {
			t.Errorf("the error names no remedy: %v", err)
		}
		wantCode(t, s.At(startTime, ada).RevokeEnrollmentToken(ctx, tok.ID), api.CodeConflict)
		checkStore(t, s)
	})
}

// After a lost response, a timely retry with the same nonce gets a new key and revokes
// the lost one.
func TestEnrollmentRetryAfterLostResponse(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		q := b.enrollRequest(tok, secret, 1)
		lost := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, q))
		again := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime.Add(api.EnrollmentRetryWindow-time.Second), anonymous, q))
		if again.NodeID != lost.NodeID || again.APIKey == lost.APIKey {
			t.Fatalf("%+v after %+v", again, lost)
		}
		_, err := s.Auth.VerifySecret(ctx, startTime, lost.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, again.APIKey, ""))
		stolen := machineNo(2).enrollRequest(tok, secret, 1) // the same nonce, another machine
		_, err = s.Registration.RedeemToken(ctx, startTime, anonymous, stolen)
		wantCode(t, err, api.CodeConflict)
		_, err = s.Registration.RedeemToken(ctx, startTime.Add(api.EnrollmentRetryWindow), anonymous, q)
		wantCode(t, err, api.CodeConflict)

		// After the retry window, the machine needs a token for its node, or must be
		// disabled and use a plain token.
		named, namedSecret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: lost.NodeID})
		if named.EnrollmentOutcome == nil || named.EnrollmentOutcome.Outcome != "same_node" {
			t.Errorf("issued: %+v", named)
		}
		third := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(named, namedSecret, 3)))
		if third.NodeID != lost.NodeID || third.EnrollmentOutcome.Outcome != "same_node" {
			t.Fatalf("%+v", third)
		}
		_, err = s.Auth.VerifySecret(ctx, startTime, again.APIKey, "")
		wantCode(t, err, api.CodeUnauthenticated)
		// Retrying the old token must not revoke the new key.
		_, err = s.Registration.RedeemToken(ctx, startTime.Add(time.Second), anonymous, q)
		wantCode(t, err, api.CodeConflict)
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
		_, err = s.Registration.RedeemToken(ctx, startTime.Add(time.Second), anonymous, b.enrollRequest(named, namedSecret, 3))
		wantCode(t, err, api.CodeConflict)
		plain, plainSecret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		if last := must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(plain, plainSecret, 4))); last.NodeID != lost.NodeID {
			t.Errorf("a machine that was only disabled enrolled as %+v", last)
		}
		checkStore(t, s)
	})
}

func TestTokenExpiryAndRevocation(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx, b := t.Context(), machineNo(1)
		for _, n := range []int{-1, 1, 59, 30*24*3600 + 1} {
			_, _, err := s.Registration.CreateEnrollmentToken(ctx, startTime, ada, api.IssueEnrollmentTokenRequest{ExpiresIn: n})
			wantCode(t, err, api.CodeInvalid)
		}
		_, _, err := s.Registration.CreateEnrollmentToken(ctx, startTime, ada, api.IssueEnrollmentTokenRequest{AsNode: "nowhere"})
		wantCode(t, err, api.CodeInvalid)
		old, oldSecret := issueToken(t, s, api.IssueEnrollmentTokenRequest{ExpiresIn: 60})
		_, err = s.Registration.RedeemToken(ctx, startTime.Add(time.Minute), anonymous, b.enrollRequest(old, oldSecret, 1))
		wantCode(t, err, api.CodeConflict)
		if a, z := tokenState(t, s, old.ID, 59*time.Second), tokenState(t, s, old.ID, time.Minute); a != api.TokenUnused || z != api.TokenExpired {
			t.Errorf("%s, then %s", a, z)
		}
		back, backSecret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		for range 2 {
			if err := s.At(startTime, ada).RevokeEnrollmentToken(ctx, back.ID); err != nil {
				t.Fatal(err)
			}
		}
		_, err = s.Registration.RedeemToken(ctx, startTime, anonymous, b.enrollRequest(back, backSecret, 1))
		wantCode(t, err, api.CodeConflict)
		if st := tokenState(t, s, back.ID, 0); st != api.TokenRevoked {
			t.Errorf("%s", st)
		}
		wantCode(t, s.At(startTime, ada).RevokeEnrollmentToken(ctx, "aaaaaaaaaaaa"), api.CodeNotFound)
		wantCode(t, s.At(startTime, ada).RevokeEnrollmentToken(ctx, "musen1_whole-token"), api.CodeInvalid)
		if n := countAuditEntries(t, s, registration.TokenSubject(back.ID), "revoke_token"); n != 1 {
			t.Errorf("revoked %d times", n)
		}
		if rs := must[[]api.Registration](t)(api.All(ctx, s.Registrations, api.RegistrationFilter{})); len(rs) != 0 {
			t.Errorf("%+v", rs)
		}
		checkStore(t, s)
	})
}

func redeemRace(t *testing.T, stores ...*Fleet) {
	tok, secret := issueToken(t, stores[0], api.IssueEnrollmentTokenRequest{})
	var won atomic.Int64
	for _, err := range runConcurrently(50, func(i int) error {
		_, err := stores[i%len(stores)].Registration.RedeemToken(t.Context(), startTime, anonymous, machineNo(i).enrollRequest(tok, secret, i))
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
	rs := must[[]api.Registration](t)(api.All(t.Context(), stores[0].Registrations, api.RegistrationFilter{}))
	t.Logf("50 machines redeem one token: %d enrolled, %d registrations", won.Load(), len(rs))
	if won.Load() != 1 || len(rs) != 1 {
		t.Errorf("%d machines enrolled, want 1", won.Load())
	}
	checkStore(t, stores[0])
}

func TestConcurrentTokenRedemption(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) { redeemRace(t, s) })
	t.Run("two processes", func(t *testing.T) {
		url := postgresURL(t)
		redeemRace(t, openFleet(t, url), openFleet(t, url))
	})
}

// TestReenrollment checks that every enrollment method follows the same re-enrollment
// rule.
func TestReenrollment(t *testing.T) {
	clock := startTime
	now := func() time.Time { clock = clock.Add(time.Second); return clock } // distinct times order a machine's nodes
	methods := map[string]func(t *testing.T, s *Fleet, b testMachine) (api.EnrollmentOutcome, error){
		"claim": func(t *testing.T, s *Fleet, b testMachine) (api.EnrollmentOutcome, error) {
			r, err := s.Registration.SaveRegistration(t.Context(), now(), anonymous, b.registerRequest())
			if err != nil {
				return api.EnrollmentOutcome{}, err
			}
			reg := must[api.Registration](t)(s.Registration.ApproveCode(t.Context(), now(), ada, r.ClaimCode))
			return *reg.EnrollmentOutcome, nil
		},
		"token": func(t *testing.T, s *Fleet, b testMachine) (api.EnrollmentOutcome, error) {
			tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
			r, err := s.Registration.RedeemToken(t.Context(), now(), anonymous, b.enrollRequest(tok, secret, 9))
			return r.EnrollmentOutcome, err
		},
	}
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		n := 0
		for name, method := range methods {
			n++
			b, ctx := machineNo(n), t.Context()
			first, err := method(t, s, b)
			if err != nil || first.Outcome != "new_node" {
				t.Fatalf("%s: %+v, %v", name, first, err)
			}
			_, err = method(t, s, b)
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "disable its registration") || !strings.Contains(err.Error(), "--as "+first.NodeID) {
				t.Errorf("%s: live node: %v", name, err)
			}
			must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
			predicted := must[api.Registration](t)(s.Registration.Registration(ctx, b.uuid)).EnrollmentOutcome
			second, err := method(t, s, b)
			if err != nil || predicted == nil || predicted.Outcome != "same_node" || second.Outcome != "same_node" || second.NodeID != first.NodeID {
				t.Errorf("%s: disabled: predicted %+v, got %+v, %v", name, predicted, second, err)
			}
			must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable))
			if err := s.At(startTime, ada).DeleteRegistration(ctx, b.uuid); err != nil { // this decommissions its node
				t.Fatal(err)
			}
			third, err := method(t, s, b)
			if err != nil || third.Outcome != "new_node" || third.NodeID == first.NodeID || !strings.Contains(third.Reason, first.NodeID) {
				t.Errorf("%s: decommissioned: %+v, %v", name, third, err)
			}
		}
		// A token's node is validated both when it is issued and when it is redeemed.
		a, z := machineNo(1), machineNo(2)
		node := must[api.Registration](t)(s.Registration.Registration(t.Context(), a.uuid)).NodeID
		tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{AsNode: node})
		_, err := s.Registration.RedeemToken(t.Context(), now(), anonymous, z.enrollRequest(tok, secret, 1))
		wantCode(t, err, api.CodeConflict)
		if !strings.Contains(err.Error(), "live node") {
			t.Errorf("a live machine redeeming another node's token: %v", err)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(t.Context(), a.uuid, lifecycle.Disable))
		if err := s.At(startTime, ada).DeleteRegistration(t.Context(), a.uuid); err != nil {
			t.Fatal(err)
		}
		_, err = s.Registration.RedeemToken(t.Context(), now(), anonymous, a.enrollRequest(tok, secret, 1))
		wantCode(t, err, api.CodeConflict)
		_, _, err = s.Registration.CreateEnrollmentToken(t.Context(), startTime, ada, api.IssueEnrollmentTokenRequest{AsNode: node})
		wantCode(t, err, api.CodeConflict)
		// A machine that awaits or is running setup cannot use a token.
		setUpSite(t, s)
		w := machineNo(41)
		announceAndSurvey(t, s, w, startTime)
		if c := must[api.Registration](t)(s.Registration.Registration(t.Context(), w.uuid)).EnrollmentOutcome; c == nil || c.Outcome != "new_node" {
			t.Errorf("awaiting setup: %+v", c)
		}
		plain, plainSecret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		_, err = s.Registration.RedeemToken(t.Context(), now(), anonymous, w.enrollRequest(plain, plainSecret, 1))
		wantCode(t, err, api.CodeConflict)
		checkStore(t, s)
	})
}

func listTokens(t testing.TB, s *Fleet, now time.Time) []api.EnrollmentToken {
	t.Helper()
	return must[api.Page[api.EnrollmentToken]](t)(s.At(now, api.SystemCaller).EnrollmentTokens(t.Context(), api.EnrollmentTokenFilter{})).Items
}
