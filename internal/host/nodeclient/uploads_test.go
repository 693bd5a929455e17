package nodeclient

import (
	"crypto/x509"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
)

// A digestPlane is a transport that answers polls from the digests that it has stored.
type digestPlane struct {
	stored      map[api.Document]string
	requests    []string
	declaration *resource.Declaration
	pollErr     *api.Problem
	holds, up   time.Duration // how long a poll takes, and the node's uptime
}

func (p *digestPlane) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	if r.URL.Path != api.OpLinkNext.Path() {
		p.requests = append(p.requests, path.Base(r.URL.Path))
		w.WriteHeader(http.StatusNoContent)
		return w.Result(), nil
	}
	var poll api.LinkPoll
	if err := json.NewDecoder(r.Body).Decode(&poll); err != nil {
		return nil, err
	}
	p.up += p.holds
	name, response := "poll", api.LinkResponse{Declaration: p.declaration}
	if poll.Skipped != nil {
		name = map[bool]string{true: "start", false: "ask"}[poll.Skipped.Starting]
		for kind, digest := range poll.Skipped.Digests {
			if p.stored[kind] != digest {
				response.Missing = append(response.Missing, kind)
			}
		}
	}
	p.requests = append(p.requests, name)
	var body any = response
	w.Header().Set("Content-Type", "application/json")
	if p.pollErr != nil {
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(p.pollErr.Status)
		body = p.pollErr
	}
	err := json.NewEncoder(w).Encode(body)
	return w.Result(), err
}

// An emptyStore has a key pair and nothing else.
type emptyStore struct{ Store }

func (emptyStore) LoadCredentials() (Credentials, error)  { return Credentials{}, nil }
func (emptyStore) SaveIdentity(credential.Identity) error { return nil }
func (emptyStore) IsReplaced() bool                       { return false }

func TestUploads(t *testing.T) {
	var (
		c         *Client
		plane     = &digestPlane{stored: map[api.Document]string{}, holds: time.Minute}
		uploadErr error
		trims     bool
	)
	restart := func() {
		addresses, err := client.NewAddresses("https://musterd", nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		addresses.Transport = func(client.Trust) http.RoundTripper { return plane }
		clock := SystemClock{Boot: "b", Uptime: func() time.Duration { return plane.up }}
		c, err = New(t.Context(), Config{Addresses: addresses, Clock: clock, Store: emptyStore{}})
		if err != nil {
			t.Fatal(err)
		}
		c.certClient = c.keyClient
	}
	offer := func(document any) error {
		kind, digest := api.DocumentDigest(document)
		if r, isReport := document.(resource.Report); isReport {
			skipped, err := c.Report(r, r.Outcome == resource.OutcomeFailed)
			if !skipped {
				plane.stored[kind] = digest
			}
			return err
		}
		return c.offer(document, func() error {
			plane.requests = append(plane.requests, string(kind))
			if trims {
				digest = "trimmed"
			}
			if uploadErr == nil {
				plane.stored[kind] = digest
			}
			return uploadErr
		})
	}
	// send offers documents and polls, as the main loop does, and checks the requests that this causes.
	send := func(when, want string, documents ...any) {
		t.Helper()
		plane.requests = nil
		for isMissing := true; isMissing; {
			for _, d := range documents {
				if offer(d) != nil {
					plane.requests = append(plane.requests, "error")
				}
			}
			response, err := c.Next(api.LinkPoll{})
			if err != nil {
				plane.requests = append(plane.requests, "error")
			}
			isMissing = len(response.Missing) > 0
		}
		if got := strings.Join(plane.requests, " "); got != want {
			t.Errorf("%s: got %q, want %q", when, got, want)
		}
	}
	report, owned := resource.Report{Generation: 1, Trigger: "start"}, []resource.Owned{{Ref: "file:/a"}}
	all := []any{[]api.PlacementHealth(nil), report, owned, api.RefreshRequest{}, api.Profile{}}
	restart()
	send("a new node", "start health report owned refresh profile poll", all...)
	send("nothing has changed", "poll", owned, api.Profile{}, []api.PlacementHealth{})
	restart()
	plane.holds = 10 * time.Second
	send("a short first poll", "start", all...)
	send("before the replica must have saved its renewals", "ask", owned)
	send("afterward", "poll", owned)
	plane.holds = time.Minute
	restart()
	send("after a restart", "start", all...)
	plane.declaration = &resource.Declaration{Generation: 1, Resources: []resource.Resource{}}
	send("a declaration", "poll")
	plane.declaration = nil
	send("after a declaration", "health poll", []api.PlacementHealth{}, owned)
	plane.pollErr = api.Problemf(api.CodeForbidden, "refused")
	send("a failed poll", "poll error")
	send("a failed check", "ask error", all...)
	plane.pollErr = nil
	send("after a failed poll", "ask", all...)

	report.Trigger = "timer"
	send("the same result again", "ask", report, owned)
	delete(plane.stored, api.OwnedDocument)
	send("a loss that nobody noticed", "ask owned ask", report, owned)
	report.Generation++
	send("another result", "report poll", report)
	report.Outcome = resource.OutcomeFailed
	send("reports that must be sent", "report report poll", report, report)

	trims, owned = true, nil
	send("a trimmed upload", "owned poll", owned, owned)
	c.uploads.doubt()
	send("a trimmed upload, later", "ask owned ask", owned)
	trims, owned, uploadErr = false, []resource.Owned{{Ref: "file:/b"}}, api.Invalid("owned", "refused")
	send("a refused upload", "owned error owned error poll", owned, owned)
	uploadErr = api.Problemf(api.CodeUnavailable, "unreachable")
	send("a failed upload", "owned error ask", owned)

	uploadErr = nil
	restart()
	report.Outcome = resource.OutcomeFailed
	send("a report after skipped health", "health report poll", all[0], report)

	report.Outcome, trims = resource.OutcomeOK, true
	all = []any{[]api.PlacementHealth{{ID: "web"}}, report}
	send("trimmed health", "health report poll", all...)
	send("a repeated report starts only one check", "ask health ask", all...)

	trims = false
	send("other health", "health poll", []api.PlacementHealth{})
	restart()
	plane.pollErr = api.Invalid("skipped.health", "refused")
	send("health that spoils the poll", "start error", []api.PlacementHealth{})
	plane.pollErr = nil
	send("after a spoiled poll", "health poll", []api.PlacementHealth{})
}

type idleApplier struct{ Machine }

func (idleApplier) Apply(*resource.Declaration, string) (resource.Report, error) {
	return resource.Report{}, nil
}

// The main loop polls without calling Certify after it has recovered the ledger or started exclusive placements.
func TestClientIsUsableAfterAnApplyThatDropsTheConnection(t *testing.T) {
	addresses, err := client.NewAddresses("https://musterd", nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	addresses.Transport = func(client.Trust) http.RoundTripper { return new(digestPlane) }
	c, err := New(t.Context(), Config{Addresses: addresses, Clock: NewSystemClock("b"), Store: emptyStore{}, Machine: idleApplier{}})
	if err != nil {
		t.Fatal(err)
	}
	c.identity.Certificate, c.certClient = new(x509.Certificate), c.keyClient
	if _, err := c.Environment().Applier.Apply(&resource.Declaration{Confirm: "1m"}, "start"); err != nil {
		t.Fatal(err)
	}
	if c.certClient == c.keyClient {
		t.Error("the connection was kept")
	}
	if _, err := c.Next(api.LinkPoll{}); err != nil {
		t.Error(err)
	}
}
