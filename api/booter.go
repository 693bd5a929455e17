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
	// RemoveBooter deletes a retired booter and ends its boot bus sessions. It rejects
	// a booter that is still reporting.
	RemoveBooter(ctx context.Context, name string) error
}

// BooterService is the API that booters call. A booter has two API keys: one with scope
// ur_enroll for Announce, Survey and SessionChanged, and one with scope booter for
// everything else.
type BooterService interface {
	// Feed returns the changes to boot records, boot policy and approved setups since
	// the change feed position after, waiting up to wait for one. Position 0 returns
	// everything.
	Feed(ctx context.Context, booter string, after int64, wait time.Duration) (BooterFeed, error)
	// ReportSightings reports boot requests seen on the network and returns the resulting boot
	// records.
	ReportSightings(ctx context.Context, booter string, s []Sighting) ([]BootRecord, error)
	// ReportBooter reports the booter's status, including its staged images.
	ReportBooter(ctx context.Context, s BooterStatus) error
	// ReportTraces replaces this booter's stored boot traces (recent DHCP, TFTP and
	// HTTP exchanges) for the given machines.
	ReportTraces(ctx context.Context, booter string, ts []BootTrace) error
	// ImageByDigest returns the image with this manifest digest.
	ImageByDigest(ctx context.Context, digest string) (Image, error)
	// Blob opens the blob with this digest. The caller must close it.
	Blob(ctx context.Context, digest string) (io.ReadCloser, error)
	// Announce reports a machine that announced itself on the boot bus.
	Announce(ctx context.Context, a Announcement) (Announced, error)
	// Survey reports the result of a read-only inspection of a machine's disks.
	Survey(ctx context.Context, serverUUID string, s Survey) error
	// SessionChanged reports that a machine's boot bus session ended, or that another
	// connection took, or tried to take, the machine's AMQP queue name.
	SessionChanged(ctx context.Context, serverUUID string, c SessionChange) error
	// TakeBundle returns the script and encrypted credential bundle of an approved
	// setup. It succeeds only once per approval.
	TakeBundle(ctx context.Context, serverUUID string, r TakeRequest) (TakenBundle, error)
	// SetupProgress appends lines to the install log of a running setup.
	SetupProgress(ctx context.Context, serverUUID string, p SetupProgress) error
	// SetupComplete reports that a setup succeeded.
	SetupComplete(ctx context.Context, serverUUID string, o SetupOutcome) error
	// SetupFailed reports that a setup failed.
	SetupFailed(ctx context.Context, serverUUID string, o SetupOutcome) error
	// TakeRootPassword returns the crypt(3) hash of a machine's root password, for one
	// network boot from an enrolled NIC. Each nonce works once.
	TakeRootPassword(ctx context.Context, mac string, q BootSecretRequest) (BootSecret, error)
	// RegisterErasureKey registers the key of a machine that has booted from a NIC to erase its disks.
	RegisterErasureKey(ctx context.Context, mac string, r ErasureKeyRequest) (ErasureContact, error)
}

// A BooterFeed holds the changes that a booter has not seen, given its position in the
// change feed. Installs is always the complete list of approved setups.
type BooterFeed struct {
	Seq      int64        `json:"seq"`
	Records  []BootRecord `json:"records"`
	Policy   *BootPolicy  `json:"policy,omitempty"`
	Installs []Install    `json:"installs"`
	// Prefetch is the complete list of images that unfinished rollouts will assign. A
	// rollout waits until the booters have staged its image.
	Prefetch []ImageRef `json:"prefetch,omitempty"`
	// Checkpoint is a signed position in the audit log that covers this response. The booter
	// keeps it and sends it back; see CheckpointHeader.
	Checkpoint string `json:"checkpoint,omitempty"`
}

// A Sighting is a network boot request seen by a booter.
type Sighting struct {
	MAC        string `json:"mac"`
	Arch       int    `json:"arch"`
	UUID       string `json:"uuid,omitempty"`
	ServiceTag string `json:"service_tag,omitempty"` // serial number, as sent by the first-stage iPXE script
	// Script is set if the first-stage iPXE script sent the request. An empty
	// ServiceTag then means that the firmware reports no serial number.
	Script    bool      `json:"script,omitempty"`
	Interface string    `json:"interface,omitempty"`
	Giaddr    string    `json:"giaddr,omitempty"`
	CircuitID string    `json:"circuit_id,omitempty"`
	Class     string    `json:"class,omitempty"`
	At        time.Time `json:"at"`
}

// A BooterStatus is a booter's periodic status report.
type BooterStatus struct {
	Booter   string           `json:"booter"`            // name of the booter
	Address  string           `json:"address,omitempty"` // the booter's address on the boot network; never leased to a machine
	Seq      int64            `json:"seq"`               // change feed position that the booter has applied
	Staged   []string         `json:"staged"`            // manifest digests of the images that it can serve
	Errors   []string         `json:"errors,omitempty"`
	Counters map[string]int64 `json:"counters,omitempty"`
	// Version is that of muster-booter.
	Version string `json:"version,omitempty" maxLength:"256"`
	// OtherAddresses are the addresses at which it serves further networks.
	OtherAddresses []string `json:"other_addresses,omitempty" maxItems:"4096"`
	// Offline is set while it has no working interface and address, and so serves no
	// machine. The first of Errors is the reason.
	Offline bool `json:"offline,omitempty"`
	// CA is the CAConfirmation of the certificates that the booter has saved.
	CA string `json:"ca,omitempty" maxLength:"64"`
	// Proxy is set if the site's DHCP server, not the booter, assigns addresses.
	Proxy bool `json:"proxy,omitempty"`
	// SignedLoaders is set if it has shim and GRUB for x64, which Secure Boot requires.
	SignedLoaders bool `json:"signed_loaders,omitempty"`
	// Run identifies this booter process. Sessions lists its open boot bus sessions as
	// of Seq; sessions that are not listed or belong to an earlier process have ended.
	// Operators see only SessionCount.
	Run          string   `json:"run,omitempty"`
	Sessions     []string `json:"sessions,omitempty"`
	SessionCount int      `json:"bus_sessions,omitempty"`
	// Stopped marks the last report of a booter process that is shutting down. All its
	// connections are closed.
	Stopped      bool              `json:"stopped,omitempty"`
	OtherServers []OtherDHCPServer `json:"other_servers,omitempty"`
	Loops        []LoopingMachine  `json:"loops,omitempty"`
	LastSeen     *time.Time        `json:"last_seen,omitempty"`
	// Time is the reading of the booter's clock. Operators see only
	// ClockSkewSeconds, which is like that of a NodeLink.
	Time             time.Time `json:"time,omitzero"`
	ClockSkewSeconds int64     `json:"clock_skew_seconds,omitempty"`
}

// MaxBooterErrors is the maximum length of BooterStatus.Errors.
const MaxBooterErrors = 64

// Addresses returns Address, if it is known, and OtherAddresses.
func (b *BooterStatus) Addresses() []string {
	if b.Address == "" {
		return b.OtherAddresses
	}
	return append([]string{b.Address}, b.OtherAddresses...)
}

// An OtherDHCPServer is a DHCP server other than the booter that was seen on a boot
// segment.
type OtherDHCPServer struct {
	Address string `json:"address"` // its server identifier
	// Same counts the server's DHCP replies that agree with the boot records, as
	// another booter's would. Differs counts replies that disagree or went to machines
	// without a boot record.
	Same    int64 `json:"same"`
	Differs int64 `json:"differs"`
	// MAC and Offered are an example of a differing reply. Offered is empty if the
	// server rejected the address that the machine requested.
	MAC       string    `json:"mac,omitempty"`
	Offered   string    `json:"offered,omitempty"`
	FirstSeen time.Time `json:"first_seen"`
	LastSeen  time.Time `json:"last_seen"`
}

// ConflictingServers returns the DHCP servers whose offers contradict the boot records
// and can divert machines from this booter. It returns none in proxy mode, where
// another server is expected.
func (b *BooterStatus) ConflictingServers() []OtherDHCPServer {
	var all []OtherDHCPServer
	for _, s := range b.OtherServers {
		if s.Differs > 0 && !b.Proxy {
			all = append(all, s)
		}
	}
	return all
}

// A LoopingMachine keeps requesting the same boot stage without advancing, so the
// booter has paused serving it.
type LoopingMachine struct {
	MAC   string    `json:"mac"`
	Stage string    `json:"stage"` // loader, start or script
	Count int       `json:"count"`
	Until time.Time `json:"until"` // when serving resumes
}

// An Announcement is the system description (sysinfo) that a machine without
// credentials sent on the boot bus. The booter validates it, and the control plane
// validates it again.
type Announcement struct {
	ServerUUID string          `json:"server_uuid"` // taken from the AMQP routing key
	MAC        string          `json:"mac"`         // taken from the AMQP queue name
	Session    string          `json:"session"`     // identifies one boot bus connection
	Source     string          `json:"source"`      // remote address of the connection
	PublicKey  string          `json:"public_key,omitempty"`
	Booter     string          `json:"booter"`
	Run        string          `json:"run,omitempty"` // see BooterStatus.Run
	Sysinfo    json.RawMessage `json:"sysinfo"`
}

// Announced is the response to an Announcement.
type Announced struct {
	State  RegistrationState `json:"state"`
	Survey bool              `json:"survey"` // the booter should inspect the machine's disks over this boot bus session
}

// A Survey is the result of a read-only inspection of a machine's disks.
type Survey struct {
	Session string `json:"session"`
	Disks   []Disk `json:"disks"`
	// Error is why the inspection failed. Disks is then ignored.
	Error string `json:"error,omitempty"`
	// Warnings names the values in the machine's output that could not be decoded.
	Warnings []InventoryWarning `json:"warnings,omitempty"`
}

// A SessionChange reports that a machine's boot bus session ended or was contested by
// another connection.
type SessionChange struct {
	Session   string `json:"session"`        // the new session; empty if it was rejected or there is none
	Lost      string `json:"lost,omitempty"` // the session that ended; empty if the new one was rejected and none ended
	MAC       string `json:"mac"`
	Source    string `json:"source"`
	PublicKey string `json:"public_key,omitempty"`
	Reason    string `json:"reason"`
}
