package selfhost

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/sys/atomicfile"
)

// If a replicated module runs the database, its servers move. Each replica follows them in the
// blueprint, where a new one appears long before it can become the primary.

// hostsFile, in the state directory, keeps the servers across a restart.
const hostsFile = "database-hosts"

type savedHosts struct {
	Store string   `json:"store"` // the configured location; another one makes Hosts obsolete
	Hosts []string `json:"hosts"`
}

func locationOf(url string) string {
	at, _ := db.ParseLocation(url) // opening the database reports the error
	return at.String()
}

// FollowedURL returns the database's configured URL with the servers that FollowDatabase last saved
// in dir.
func FollowedURL(dir, configured string) string {
	var saved savedHosts
	text, err := os.ReadFile(filepath.Join(dir, hostsFile))
	if err != nil || json.Unmarshal(text, &saved) != nil || saved.Store != locationOf(configured) || len(saved.Hosts) == 0 {
		return configured
	}
	return db.WithHosts(configured, saved.Hosts)
}

// FollowDatabase connects to the nodes on which the database's module is placed now, and saves
// them in dir. It returns their addresses if they have changed.
func (s *Service) FollowDatabase(ctx context.Context, now time.Time, dir, configured string) ([]string, error) {
	p, err := s.readLayout(ctx, now)
	if err != nil {
		return nil, err
	}
	hosts := p.databaseHosts()
	if len(hosts) == 0 || slices.Equal(hosts, p.servers.Hosts) {
		return nil, nil
	}
	if err := s.SetHosts(hosts); err != nil {
		return nil, err
	}
	text, _ := json.Marshal(savedHosts{locationOf(configured), hosts}) // strings only
	return hosts, atomicfile.Replace(filepath.Join(dir, hostsFile), text, 0o600)
}

// databaseHosts returns the addresses at which a replicated module runs the database, or nil if none
// does. A server that is leaving is listed until it has stopped and is not the primary.
func (p *layout) databaseHosts() (hosts []string) {
	// A node of another module could claim the database's address, and so be sent the replicas'
	// logins. The server must therefore name the module, as Patroni does with its scope.
	if p.database == "" || p.servers.Cluster != p.database || p.databaseModules()[0].Place.Replicas < 2 {
		return nil
	}
	if p.servers.Primary.IsValid() && p.servers.Primary.Port() != db.DefaultPort { // see db.SetHosts
		return nil
	}
	// The primary comes first, because a client gives up at a stale standby that lacks its login.
	if primary := p.servers.Primary.Addr(); primary.IsGlobalUnicast() {
		hosts = append(hosts, primary.Unmap().String())
	}
	for i := range p.target.Nodes {
		n := &p.target.Nodes[i]
		if n.Address != "" && !slices.Contains(hosts, n.Address) && slices.ContainsFunc(n.Placements, func(pl api.BlueprintPlacement) bool {
			return pl.Module == p.database && pl.State != api.PlacementLost && !pl.Gone()
		}) {
			hosts = append(hosts, n.Address)
		}
	}
	return hosts
}

func (s *Service) followDatabase(ctx context.Context) error {
	hosts, err := s.FollowDatabase(ctx, s.Now(), s.Dir, s.cfg.Store)
	if hosts != nil {
		s.Log.Info("the database's servers have changed", "hosts", hosts)
	}
	return err
}
