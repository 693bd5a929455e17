package controltest

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/provider"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed"
)

type refusalDetail struct {
	Source, Request, Reason, Claimed string
	Code                             api.Code
	Count                            int
}

// NextRefusal waits for the first audit entry after seq that records a refused request for the API
// operation with the given ID. It returns the entry and its decoded detail.
func (p *Server) NextRefusal(seq int64, operation string) (e api.AuditEntry, d refusalDetail) {
	p.Helper()
	page, err := p.Admin.Audit(p.Context(), api.AuditFilter{Paging: api.AfterSeq(seq), Subject: "request/" + operation, Wait: time.Minute})
	p.OK(err)
	if len(page.Items) == 0 {
		p.Fatalf("no refusal of %s after entry %d", operation, seq)
	}
	e = page.Items[0]
	p.OK(json.Unmarshal(e.Detail, &d))
	p.CheckNoSecrets("the audit entry", fmt.Sprintf("%s %s %s", e.Actor, e.Subject, e.Detail))
	return e, d
}

// WantCheck runs the checks of "muster doctor", and matches the named check's "STATUS: MESSAGE" against
// a regular expression. The check must suggest a next step exactly if its status is not OK.
// WantCheck bypasses HTTP, because a login token would expire when
// the test advances the clock.
func (p *Server) WantCheck(name, pattern string) {
	p.Helper()
	for _, c := range MustCall(p, p.Control.As(api.SystemCaller).Diagnose).Checks {
		if c.Name != name {
			continue
		}
		got := string(c.Status) + ": " + c.Message
		hasNextStep, needsNextStep := c.Next != "", c.Status != api.CheckOK
		if !regexp.MustCompile(pattern).MatchString(got) || hasNextStep != needsNextStep {
			p.Errorf("%s: got %q with the next step %q, want %q", name, got, c.Next, pattern)
		}
		return
	}
	p.Errorf("there is no check %s", name)
}

// ExecBehindItsBack runs SQL on the control plane's database, through a separate connection.
func (p *Server) ExecBehindItsBack(statements string) {
	p.Helper()
	driver, source := "pgx", p.StoreURL
	if source == "" {
		driver, source = "sqlite", db.SQLiteURI(filepath.Join(p.Dir, "muster.db"))+"?_pragma=busy_timeout(60000)"
	} else {
		ClusterOrSkip(p).retire(p, source) // the statements may change the schema
	}
	raw, err := sql.Open(driver, source)
	p.OK(err)
	defer raw.Close()
	_, err = raw.Exec(statements)
	p.OK(err)
}

// OpenStore opens the control plane's database, as an offline command does.
func (p *Server) OpenStore() *Fixture {
	p.Helper()
	text, err := os.ReadFile(filepath.Join(p.Dir, "master.key"))
	p.OK(err)
	key, err := hex.DecodeString(strings.TrimSpace(string(text)))
	p.OK(err)
	f, err := OpenFixture(p.Context(), store.Options{URL: cmp.Or(p.StoreURL, filepath.Join(p.Dir, "muster.db")), MasterKey: key})
	p.OK(err)
	p.Cleanup(func() { f.Close() })
	return f
}

// A PowerSwitch is a machine that has only a power state.
type PowerSwitch struct{ Off atomic.Bool }

// PoweredOn reports whether the switch is on.
func (s *PowerSwitch) PoweredOn() bool { return !s.Off.Load() }

// PowerOn turns the switch on.
func (s *PowerSwitch) PowerOn(string) error { s.Off.Store(false); return nil }

// PowerOff turns the switch off.
func (s *PowerSwitch) PowerOff() error { s.Off.Store(true); return nil }

// WaitForGrant waits until the node's newest grant (its account at an external service) is in the
// given state.
func (p *Server) WaitForGrant(node string, state api.GrantState) (g api.Grant) {
	p.Helper()
	p.WaitOnClock("the grant to be "+string(state), func() error {
		all := MustCall(p, func(ctx context.Context) ([]api.Grant, error) { return p.Admin.NodeGrants(ctx, node) })
		g = all[len(all)-1]
		if g.State != state {
			return fmt.Errorf("%+v", g)
		}
		return nil
	})
	return g
}

// WaitOnClock waits until check returns nil. After each failure it advances the control plane's clock
// by a second, so that the control plane's retries become due.
func (p *Server) WaitOnClock(what string, check func() error) {
	p.Helper()
	var err error
	succeeded := testbed.PollEvery(50*time.Millisecond, func() bool {
		if err = check(); err != nil {
			p.Advance(time.Second)
		}
		return err == nil
	})
	if !succeeded {
		p.Fatalf("waiting for %s: %v", what, err)
	}
}

// GrantAt returns a node's newest grant (account) at the named external service, or the zero value.
func (p *Server) GrantAt(node, provider string) (newest api.Grant) {
	p.Helper()
	for _, g := range MustCall(p, func(ctx context.Context) ([]api.Grant, error) { return p.Admin.NodeGrants(ctx, node) }) {
		if g.Provider == provider {
			newest = g
		}
	}
	return newest
}

// WaitForGrants waits until the node's grant at each of the providers is in this state.
func (p *Server) WaitForGrants(node string, state api.GrantState, providers ...string) {
	p.Helper()
	p.WaitOnClock("grants to be "+string(state), func() error {
		for _, name := range providers {
			if g := p.GrantAt(node, name); g.State != state {
				return fmt.Errorf("%+v", g)
			}
		}
		return nil
	})
}

// WaitForOverdue waits until the fleet status shows n grants whose revocation is overdue.
func (p *Server) WaitForOverdue(n int) {
	p.Helper()
	p.WaitOnClock(fmt.Sprint(n, " overdue revocations"), func() error {
		s, err := p.Admin.FleetStatus(p.Context(), api.StatusFilter{})
		if err != nil {
			return err
		}
		if s.AttentionTotals[string(api.AttentionRevocationOverdue)] != n {
			return fmt.Errorf("%+v", s.Attention)
		}
		return nil
	})
}

// An IdleProvider is a provider.Provider that accepts every request and does nothing.
type IdleProvider struct{}

// Check accepts all roles.
func (IdleProvider) Check(context.Context, []string) error { return nil }

// Exists reports that no role exists.
func (IdleProvider) Exists(context.Context, string) (bool, error) { return false, nil }

// Revoke does nothing.
func (IdleProvider) Revoke(context.Context, provider.Role) error { return nil }

// Create returns the secret that it was given.
func (IdleProvider) Create(_ context.Context, r provider.Role, _ func(context.Context) error) (string, error) {
	return r.Secret, nil
}

// KeyHolder returns a node's entry among the holders of the master key, or the zero value.
func (p *Server) KeyHolder(node string) api.KeyHolder {
	p.Helper()
	all := MustCall(p, p.Admin.MasterKey).Holders
	if i := slices.IndexFunc(all, func(h api.KeyHolder) bool { return h.NodeID == node }); i >= 0 {
		return all[i]
	}
	return api.KeyHolder{}
}

// WantErrorText ends the test unless err contains text.
func (p *Server) WantErrorText(err error, text string) {
	p.Helper()
	if err == nil || !strings.Contains(fmt.Sprintf("%v %+v", err, err), text) {
		p.Fatalf("got %v, want a refusal with %q", err, text)
	}
}

// SetEnrollmentImage adds an image with the given name and kind, and makes it the enrollment image. It
// takes one file of the source image for each of the roles, in order, and gives the file that role.
func (p *Server) SetEnrollmentImage(source api.Image, name string, kind api.ImageKind, roles ...string) {
	p.Helper()
	variant := api.ImageVariant{Arch: "amd64"}
	for n, role := range roles {
		file := source.Variants[0].Files[n]
		file.Role = role
		variant.Files = append(variant.Files, file)
	}
	_, err := p.Admin.AddImage(p.Context(), api.Image{Name: name, Kind: kind, Variants: []api.ImageVariant{variant}}, false)
	p.OK(err)
	policy := MustCall(p, p.Admin.BootPolicy)
	policy.EnrollmentImage = &api.ImageRef{Name: name}
	_, err = p.Admin.SetBootPolicy(p.Context(), policy)
	p.OK(err)
}
