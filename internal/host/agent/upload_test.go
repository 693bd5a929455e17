package agent_test

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

func TestUploads(t *testing.T) {
	var (
		u                 agent.Uploads
		stored            = map[api.Document]string{}
		askErr, uploadErr error
		trims             bool
	)
	// send offers documents, and checks the requests that this causes.
	send := func(when, want string, documents ...any) {
		t.Helper()
		var got []string
		ask := func(q api.StoredQuery) (api.StoredDocuments, error) {
			got = append(got, map[bool]string{true: "start", false: "ask"}[q.Starting])
			if askErr != nil {
				return api.StoredDocuments{}, askErr
			}
			return api.StoredDocuments{Digests: stored}, nil
		}
		for _, d := range documents {
			if err := u.Send(d, ask, func() error {
				kind, digest := api.DocumentDigest(d)
				if got = append(got, string(kind)); trims {
					digest = "trimmed"
				}
				if uploadErr == nil {
					stored[kind] = digest
				}
				return uploadErr
			}); err != nil {
				got = append(got, "error")
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s: got %q, want %q", when, got, want)
		}
	}
	report, owned := resource.Report{Generation: 1, Trigger: "start"}, []resource.Owned{{Ref: "file:/a"}}
	all := []any{[]api.PlacementHealth(nil), report, owned, api.RefreshRequest{}, api.Profile{}}
	send("a new node", "start health report owned refresh profile", all...)
	send("nothing has changed", "", owned, api.Profile{}, []api.PlacementHealth{})
	u = agent.Uploads{}
	send("after a restart", "start", all...)
	u.Polled(api.LinkResponse{Declaration: &resource.Declaration{}}, nil)
	send("after a declaration", "health", []api.PlacementHealth{}, owned)
	u.Polled(api.LinkResponse{}, errors.New("refused"))
	send("after a failed poll", "ask", all...)

	report.Trigger = "timer"
	send("the same result again", "ask", report, owned)
	delete(stored, api.OwnedDocument)
	send("a loss that nobody noticed", "ask owned", report, owned)
	report.Generation++
	send("another result", "report", report)
	for _, trigger := range []string{resource.TriggerRequested, resource.TriggerRetire} {
		report.Trigger = trigger
		send("the answer to a command", "report", report)
	}
	report.Trigger, report.Outcome = "timer", resource.OutcomeFailed
	send("failures", "report report", report, report)

	trims, owned = true, nil
	send("a trimmed upload", "owned", owned, owned)
	u.Forget()
	send("a trimmed upload, later", "ask owned", owned)
	trims, owned, uploadErr = false, []resource.Owned{{Ref: "file:/b"}}, api.Invalid("owned", "refused")
	send("a refused upload", "owned error ask owned error", owned, owned)

	uploadErr, askErr = nil, errors.New("unreachable")
	send("a failed query", "ask error", owned)
	askErr = api.Problemf(api.CodeNotFound, "no such route")
	send("a rejected query", "ask owned", owned, owned)
}
