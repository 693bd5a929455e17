package api

import (
	"context"
	"encoding/json"
	"io"
	"time"
)

// BooterAdminService is the operator's view of booters. Booters themselves call BooterService.
type BooterAdminService interface {
	// Booters returns the last status of each booter.
	Booters(ctx context.Context) ([]BooterStatus, error)
	// RemoveBooter deletes a retired booter and its bus sessions. It rejects a booter that is
	// still reporting.
	RemoveBooter(ctx context.Context, name string) error
}

// BooterService is the API that booters call. A booter has two keys: the ur_enroll key may
// call Announce, Survey and SessionChanged, and the booter key everything else.
type BooterService interface {
	// Feed returns the changes after feed position after, waiting up to wait for one. Position 0
	// returns everything.
	Feed(ctx context.Context, booter string, after int64, wait time.Duration) (BooterFeed, error)
	// ReportSightings reports boot requests seen on the network and returns the resulting boot
	// records.
	ReportSightings(ctx context.Context, booter string, s []Sighting) ([]BootRecord, error)
	// ReportBooter reports the booter's status, including its staged images.
	ReportBooter(ctx context.Context, s BooterStatus) error
	// ReportTraces replaces this booter's stored traces for the given machines.
	ReportTraces(ctx context.Context, booter string, ts []BootTrace) error
	// ImageByDigest returns the image with this manifest digest.
	ImageByDigest(ctx context.Context, digest string) (Image, error)
	// Blob opens the blob with this digest. The caller must close it.
	Blob(ctx context.Context, digest string) (io.ReadCloser, error)
	// Announce reports a machine that announced itself on the boot bus.
	Announce(ctx context.Context, a Announcement) (Announced, error)
	// Survey reports the disks of a machine.
	Survey(ctx context.Context, serverUUID string, s Survey) error
	// SessionChanged reports that a connection other than the approved one took, or tried to take,
	// the machine's queue name.
	SessionChanged(ctx context.Context, serverUUID string, c SessionChange) error
	// TakeBundle returns the bundle of an approved setup. It succeeds only once per approval.
	TakeBundle(ctx context.Context, serverUUID string, r TakeRequest) (TakenBundle, error)
	// SetupProgress appends lines to the install log of a running setup.
	SetupProgress(ctx context.Context, serverUUID string, p SetupProgress) error
	// SetupComplete reports that a setup succeeded.
	SetupComplete(ctx context.Context, serverUUID string, o SetupOutcome) error
	// SetupFailed reports that a setup failed.
	SetupFailed(ctx context.Context, serverUUID string, o SetupOutcome) error
	// TakeRootPassword returns the crypt(3) hash for one boot of an enrolled NIC. Each nonce works
	// once.
	TakeRootPassword(ctx context.Context, mac string, q BootSecretRequest) (BootSecret, error)
}

// A BooterFeed holds what changed after the position asked for. Installs are
// always complete.
type BooterFeed struct {
	Seq      int64        `json:"seq"`
	Records  []BootRecord `json:"records"`
	Policy   *BootPolicy  `json:"policy,omitempty"`
	Installs []Install    `json:"installs"`
}

// A Sighting is one machine that asked the network for something to boot.
type Sighting struct {
	MAC        string `json:"mac"`
	Arch       int    `json:"arch"`
	UUID       string `json:"uuid,omitempty"`
	ServiceTag string `json:"service_tag,omitempty"` // from the first-stage script
	// Script says that the first-stage script spoke: an empty service tag is
	// all that the firmware has.
	Script    bool      `json:"script,omitempty"`
	Interface string    `json:"interface,omitempty"`
	Giaddr    string    `json:"giaddr,omitempty"`
	CircuitID string    `json:"circuit_id,omitempty"`
	Class     string    `json:"class,omitempty"`
	At        time.Time `json:"at"`
}

// A BooterStatus is what a booter reports of itself.
type BooterStatus struct {
	Booter   string           `json:"booter"`            // its name
	Address  string           `json:"address,omitempty"` // as machines see it; never given to one
	Seq      int64            `json:"seq"`               // how far it has followed the feed
	Staged   []string         `json:"staged"`            // manifest digests it can serve
	Errors   []string         `json:"errors,omitempty"`
	Counters map[string]int64 `json:"counters,omitempty"`
	// Proxy: it gives no addresses, a DHCP server of the site does.
	Proxy bool `json:"proxy,omitempty"`
	// Run names this run of the booter, and Sessions the bus sessions that it
	// holds, as of Seq: those of another run, or not among them, are over. Held
	// is how many there are: which, is not shown.
	Run          string   `json:"run,omitempty"`
	Sessions     []string `json:"sessions,omitempty"`
	SessionCount int      `json:"bus_sessions,omitempty"`
	// Stopped: this is the last report of its run, and none of its connections
	// is left.
	Stopped      bool              `json:"stopped,omitempty"`
	OtherServers []OtherDHCPServer `json:"other_servers,omitempty"`
	Loops        []LoopingMachine  `json:"loops,omitempty"`
	LastSeen     *time.Time        `json:"last_seen,omitempty"`
}

// An OtherDHCPServer is a DHCP server besides the booter that was seen on a boot
// segment.
type OtherDHCPServer struct {
	Address string `json:"address"` // its server identifier
	// Same counts what it said that agrees with the boot records, as another
	// booter does; Differs what does not, or was said to machines without one.
	Same    int64 `json:"same"`
	Differs int64 `json:"differs"`
	// MAC and Offered are an example of what differs: to whom, which address;
	// none: it refused the machine the one that it asked for.
	MAC       string    `json:"mac,omitempty"`
	Offered   string    `json:"offered,omitempty"`
	FirstSeen time.Time `json:"first_seen"`
	LastSeen  time.Time `json:"last_seen"`
}

// ConflictingServers are the servers that take machines away from this booter: those that
// give other addresses than the boot records say, unless one is meant to.
func (b *BooterStatus) ConflictingServers() []OtherDHCPServer {
	var all []OtherDHCPServer
	for _, s := range b.OtherServers {
		if s.Differs > 0 && !b.Proxy {
			all = append(all, s)
		}
	}
	return all
}

// A LoopingMachine is one that is served the same stage again and again without
// going on from there, so that serving it rests for a while.
type LoopingMachine struct {
	MAC   string    `json:"mac"`
	Stage string    `json:"stage"` // loader, start or script
	Count int       `json:"count"`
	Until time.Time `json:"until"` // when it is served once more
}

// An Announcement is a machine without a credential saying, over the boot bus,
// what it is. The booter has checked its shape; the control plane does again.
type Announcement struct {
	ServerUUID string          `json:"server_uuid"` // from the topic
	MAC        string          `json:"mac"`         // from the queue name
	Session    string          `json:"session"`     // names one live connection
	Source     string          `json:"source"`      // its address
	PublicKey  string          `json:"public_key,omitempty"`
	Booter     string          `json:"booter"`
	Run        string          `json:"run,omitempty"` // of the booter
	Sysinfo    json.RawMessage `json:"sysinfo"`
}

// Announced answers an announcement.
type Announced struct {
	State  RegistrationState `json:"state"`
	Survey bool              `json:"survey"` // wanted: a disk survey over this session
}

// A Survey is what a read-only look at a machine's disks found.
type Survey struct {
	Session string `json:"session"`
	Disks   []Disk `json:"disks"`
}

// A SessionChange names who came instead.
type SessionChange struct {
	Session   string `json:"session"`        // the new one; empty: refused or gone
	Lost      string `json:"lost,omitempty"` // the one that ended; empty: refused, and no other was touched
	MAC       string `json:"mac"`
	Source    string `json:"source"`
	PublicKey string `json:"public_key,omitempty"`
	Reason    string `json:"reason"`
}
