package packages

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
)

func TestInstallationAsksOnlyOnceTheLockIsFree(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("lib", "1"))
	h.offer(deb("lib", "2"))
	h.succeed(api.OrderPrepare)
	lock, err := os.Create(filepath.Join(h.packages.root, "var/lib/dpkg/lock-frontend"))
	if err != nil {
		t.Fatal(err)
	}
	defer lock.Close()
	if err := unix.FcntlFlock(lock.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}); err != nil {
		t.Fatal(err)
	}

	var events []string
	supervisor := Supervisor{
		WaitFor: func(what string) {
			if strings.HasPrefix(what, "the package manager's lock") {
				events = append(events, "wait")
				lock.Close()
			}
		},
		Begin: func() error {
			events = append(events, "ask")
			return errors.New("withdrawn")
		},
	}
	h.instruction.Stage = api.OrderInstall
	p := Driver{name: h.packages.name, root: h.packages.root, environment: h.packages.environment, wait: time.Hour}
	if got := p.SupervisedBy(supervisor).Patch(h.instruction, nil).Error; got != "withdrawn" {
		t.Errorf("the error is %q, want that of the supervisor", got)
	}
	if want := []string{"wait", "ask"}; !slices.Equal(slices.Compact(events), want) {
		t.Errorf("the driver did %q, want %q", events, want)
	}
	h.expectPackages("lib=1")
}
