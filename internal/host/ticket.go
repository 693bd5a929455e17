package host

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/proto/ticket"
)

// maxTicket is the maximum size in bytes of a ticket, a token from the control plane
// that a caller presents to a workload on this machine.
const maxTicket = 4 << 10

// checkTicket lets a workload on this machine verify that a caller's access token (a
// ticket) was issued by the control plane. It reads the ticket from standard input to
// keep it out of the process list.
func checkTicket(ctx context.Context, e *env) error {
	var kind, path string
	err := e.parseFlags("ticket", func(f *flag.FlagSet) {
		f.StringVar(&kind, "kind", string(api.TicketMetadata), "log, metadata or move")
		f.StringVar(&path, "credential", "", "file with this machine's credential (default: on its pool, else in "+stateDir+")")
	})
	if err != nil {
		return err
	}
	if !slices.Contains(api.TicketKinds, api.TicketKind(kind)) {
		fmt.Fprintf(e.err, "muster-host ticket: --kind %q must be one of %v\n", kind, api.TicketKinds)
		return exitStatus(exitUsage)
	}
	c, dir, err := ownCredential(path)
	if err != nil {
		return err
	}
	token, err := textfile.ReadLine(io.LimitReader(e.in, maxTicket))
	if err != nil && err != io.EOF {
		return err
	}
	token = strings.TrimSpace(token)

	keys := map[api.TicketKind][]byte{
		api.TicketLog:      c.Tickets.Log,
		api.TicketMetadata: c.Tickets.Metadata,
		api.TicketMove:     c.Tickets.Move,
	}
	key := keys[api.TicketKind(kind)]
	holder, until, err := ticket.Verify(key, api.TicketKind(kind), c.ServerUUID, token, time.Now())
	if errors.As(err, new(ticket.TimeError)) {
		// This machine's clock may be wrong, so check again with the control plane's time.
		if now, known := controlPlaneTime(ctx, dir, c); known {
			holder, until, err = ticket.Verify(key, api.TicketKind(kind), c.ServerUUID, token, now)
		}
	}
	if err != nil {
		return err
	}
	result := struct {
		Holder    string    `json:"holder"`
		ExpiresAt time.Time `json:"expires_at"`
	}{holder, until}
	return e.print(result, func(w io.Writer) { fmt.Fprintf(w, "valid until %s, held by %s\n", until.Format(time.RFC3339), holder) })
}

// controlPlaneTime asks the control plane for the time. It gives up after a few seconds, because a workload's
// client is waiting for its ticket to be checked.
func controlPlaneTime(ctx context.Context, dir string, c setup.Credential) (now time.Time, known bool) {
	remote, err := newCommandClient(dir, c, client.Trust{CA: []byte(c.CA)})
	if err != nil {
		return now, false
	}
	defer remote.Close()
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	v, err := remote.Version(ctx)
	if err != nil {
		return now, false
	}
	if v.Time == nil {
		return now, false
	}
	return *v.Time, true
}

// ownCredential loads the credential from path or, if path is empty, from the default
// locations. It also returns the file's directory.
func ownCredential(path string) (c setup.Credential, dir string, err error) {
	paths := []string{path}
	if path == "" {
		paths = []string{filepath.Join("/", api.PoolName, setup.CredentialPath), filepath.Join(stateDir, "credential")}
	}
	for _, p := range paths {
		c, err = credential.Load(p)
		if !errors.Is(err, fs.ErrNotExist) {
			return c, filepath.Dir(p), err
		}
	}
	return c, "", fmt.Errorf("this machine has no credential (checked %s): it is not a node, or its pool is not open", strings.Join(paths, ", "))
}
