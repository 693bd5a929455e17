package fleet

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"os"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// A full machine lifecycle leaves no secret in the clear in any column, the audit log
// or the database files.
func TestNoSecretIsStoredInTheClear(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		password := "correct horse battery"
		must[bool](t)(s.Auth.CreateFirstOperator(ctx, startTime, "ada", password))
		tok := must[api.Token](t)(s.Auth.LoginWithPassword(ctx, startTime, "", api.Login{Name: "ada", Password: password}))
		key := must[api.CreatedKey](t)(s.At(startTime, ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull}))
		c := machineNo(2)
		reply := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, c.registerRequest()))
		must[api.Registration](t)(s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode))
		st := must[api.RegisterStatus](t)(s.Registration.PollRegistration(ctx, startTime, anonymous, reply.PollToken))
		open2 := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, machineNo(3).registerRequest()))

		b := machineNo(1)
		announceAndSurvey(t, s, b, startTime)
		must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		var failed capturedSecrets
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, failed.seal))
		if err := s.Registration.SaveSetupFailure(ctx, startTime, booterCaller, b.uuid, api.SetupOutcome{Epoch: 1, Reason: "rabbitmq=guest:planted-bus-password:10.0.0.1:5672 refused"}); err != nil {
			t.Fatal(err)
		}
		g := must[api.SetupGrant](t)(s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, newApproval(t, s, b, startTime)))
		var k capturedSecrets
		must[api.TakenBundle](t)(s.Registration.IssueBundle(ctx, startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: g.Epoch, Session: "s1"}, k.seal))
		proof := k.proof(b, g.Epoch)
		log := "muster.bus=guest:planted-bus-password:10.0.0.1:5672\nMUSTER-SETUP-COMPLETE epoch=2 proof=" + proof + "\nok\n"
		if err := s.At(startTime, booterCaller).SetupComplete(ctx, b.uuid, api.SetupOutcome{Epoch: g.Epoch, Proof: proof, Log: log}); err != nil {
			t.Fatal(err)
		}
		must[api.Registration](t)(s.At(startTime, ada).TransitionRegistration(ctx, c.uuid, lifecycle.Disable))

		secrets := map[string]string{
			"password": password, "token": tok.Token[17:], "key": key.Secret[17:], "agent key": st.APIKey[17:], "setup key": k.APIKey[17:], "failed setup's key": failed.APIKey[17:],
			"poll token": reply.PollToken, "open poll token": open2.PollToken,
			"claim code": strings.ReplaceAll(open2.ClaimCode, "-", ""), "shown claim code": open2.ClaimCode, "proof": proof,
			"root password": "planted-shadow-hash", "bus password": "planted-bus-password", "master key": string(masterKey),
			"console key": string(k.Tickets.Console), "move key": string(k.Tickets.Move), "metadata key": string(k.Tickets.Metadata), "proof key": string(k.ProofKey),
		}
		haystacks := map[string]string{"the tables": dumpDB(t, rawDB(t, s))}
		if !s.Shared() {
			file := sqliteFile(t, s)
			for _, suffix := range []string{"", "-wal"} {
				b, err := os.ReadFile(file + suffix)
				if err != nil && !os.IsNotExist(err) {
					t.Fatal(err)
				}
				haystacks["the file"+suffix] = string(b)
			}
		}
		for where, text := range haystacks {
			for name, secret := range secrets {
				for _, encoded := range []string{secret, hex.EncodeToString([]byte(secret)), base64.StdEncoding.EncodeToString([]byte(secret)), base64.RawURLEncoding.EncodeToString([]byte(secret))} {
					if len(encoded) >= 6 && strings.Contains(text, encoded) {
						t.Errorf("the %s can be read in %s", name, where)
					}
				}
			}
		}
		// With the master key, the ticket keys can still be read.
		if got := must[registration.TicketKey](t)(s.Registration.TicketKey(ctx, startTime, ada, b.uuid, "console")).Key; !bytes.Equal(got, k.Tickets.Console) {
			t.Error("the console key does not round-trip")
		}
		if s.Shared() {
			return
		}
		otherKeyStore, err := Open(ctx, store.Options{URL: sqliteFile(t, s), MasterKey: bytes.Repeat([]byte{8}, 32), SkipMasterKeyCheck: true})
		if err != nil {
			t.Fatal(err)
		}
		defer otherKeyStore.Close()
		if _, err := otherKeyStore.Registration.TicketKey(ctx, startTime, ada, b.uuid, "console"); err == nil {
			t.Error("a different master key decrypted the ticket key")
		}
	})
}

func TestSQLiteFileIsPrivate(t *testing.T) {
	s := openFleet(t, sqliteURL(t))
	for _, suffix := range []string{"", "-wal", "-shm"} {
		fi, err := os.Stat(sqliteFile(t, s) + suffix)
		if err != nil {
			t.Fatal(err)
		}
		if fi.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s is accessible to other users: %v", fi.Name(), fi.Mode())
		}
	}
}
