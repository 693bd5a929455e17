package host

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

func TestReconcileStartsASecondCopyOnlyOnRequest(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	s, err := openStore(b.state)
	if err != nil {
		t.Fatal(err)
	}
	d := &resource.Declaration{
		Generation: 1, Exclusive: []string{"p"},
		Resources: []resource.Resource{{Service: &resource.Service{Name: "muster-test-job.service"}}},
		Workloads: []resource.Workload{{ID: "p", Resources: []resource.Ref{"service:muster-test-job.service"}}},
	}
	saved := agent.PersistedState{Newest: 1, Declaration: d, MemberBoot: "an earlier boot"}
	if err := errors.Join(s.dir.Save(stateRecord, saved), s.close()); err != nil {
		t.Fatal(err)
	}
	// The unit does not exist, so only the attempt shows. The permission ends with the command.
	for _, allow := range []bool{false, true, false} {
		args := []string{"reconcile"}
		if allow {
			args = append(args, "--allow-second-copy")
		}
		_, text := b.run("", args...)
		waits, warns := strings.Contains(text, "not started: it must not run twice"), strings.Contains(text, "warning: starting")
		if waits == allow || warns != allow || !strings.Contains(text, "service:muster-test-job.service") {
			t.Errorf("%v:\n%s", args, text)
		}
	}
}
