package api

import (
	"context"
	"encoding/json"
	"io"
	"slices"
	"time"
)

// BooterSilence is how long a running booter may go without reporting its status, and equals three
// report intervals. After that the booter is shown as silent, and the connections that new machines
// have to it (its boot bus sessions) count as lost.
const BooterSilence = 45 * time.Second

// BooterReload is the longest time for which a connected booter serves a boot record that has been deleted.
// The change feed has no deletions, so a booter loads all records again within this time.
const BooterReload = 10 * time.Minute

// BooterAdminService adds, lists and removes booters. Running booters call BooterService.
type BooterAdminService interface {
	// Booters returns every booter that has joined, with its last status if it has reported one.
	Booters(ctx context.Context) ([]BooterStatus, error)
	// RemoveBooter revokes the API keys of a retired booter, and withdraws what the booter reported.
	// It refuses if the booter is still reporting. To remove such a booter anyway, revoke one of its
	// API keys, which also removes it.
	RemoveBooter(ctx context.Context, name string) error
	// SetBooterNetworks replaces the networks that a booter serves.
	SetBooterNetworks(ctx context.Context, name string, n BooterNetworks) error
	// IssueBooterToken creates a token with which one booter can join. Only this response contains
	// the token.
	IssueBooterToken(ctx context.Context, n BooterNetworks) (BooterToken, error)
	// JoinBooter must be authenticated with the API key from a BooterToken. It revokes that key,
	// creates a booter that serves the token's networks, and returns the new booter's two API keys.
	JoinBooter(ctx context.Context, r JoinRequest) (BooterKeys, error)
}

// The operations of BooterAdminService.
var (
	OpBooters = &Operation{
		Route: "GET /v1/booters", Actions: []Action{ActBootRead},
		ID: "list-booters", Summary: "List booters and their status",
	}
	OpRemoveBooter = &Operation{
		Route: "DELETE /v1/booters/{name}", Actions: []Action{ActBooterRemove}, DryRun: true,
		ID: "remove-booter", Summary: "Delete a retired booter",
	}
	OpSetBooterNetworks = &Operation{
		Route: "PUT /v1/booters/{name}/networks", Actions: []Action{ActKeyManage},
		ID: "set-booter-networks", Summary: "Replace the networks that a booter serves",
	}
	OpIssueBooterToken = &Operation{
		Route: "POST /v1/booter-tokens", Actions: []Action{ActKeyManage},
		ID: "issue-booter-token", Summary: "Issue a token with which one booter joins; it is returned only once",
		Status: 201, OptionalBody: true,
	}
	OpJoinBooter = &Operation{
		Route: "POST /v1/booter/join", Actions: []Action{ActBooterJoin},
		ID: "join-booter", Summary: "Exchange the key in a booter's token for the booter's two keys",
		Limits: Limits{Body: SmallBodyLimit, Stores: "one booter and its two keys, in place of the caller's key"},
	}
)

// BooterTokenTTL is the lifetime of a BooterToken.
const BooterTokenTTL = time.Hour

// BooterNetworks names the networks of the boot policy that a booter serves, including networks
// whose requests reach the booter through a DHCP relay. A request for a token may leave the list
// empty if the boot policy has at most one network.
type BooterNetworks struct {
	Networks []string `json:"networks,omitempty" maxItems:"4096"`
}

// A BooterToken lets one booter join. Token contains the control plane's addresses, the fingerprint
// of its CA, and the API key KeyID, which has the scope join. Revoking that key revokes the token.
type BooterToken struct {
	KeyID     string    `json:"key_id"`
	Token     string    `json:"token"`
	ExpiresAt time.Time `json:"expires_at"`
	Networks  []string  `json:"networks,omitempty"` // the networks that the booter will serve
}

// A JoinRequest holds the name that a new booter chooses for itself. The name must not be in use.
type JoinRequest struct {
	Booter string `json:"booter" maxLength:"64"`
}

// BooterKeys are the secrets of a booter's two API keys.
type BooterKeys struct {
	Booter string `json:"booter_key"` // the key with the scope "booter", for most of BooterService
	Enroll string `json:"enroll_key"` // the key with the scope "ur_enroll", for reports about new machines
}

// BooterService is the API that booters call. A booter has two API keys: one with scope ur_enroll
// for Announce, Survey, ReportTask and SessionChanged, and one with scope booter for everything
// else. The key identifies the calling booter. A request may therefore leave out the booter's name;
// it is refused if it names a different booter.
type BooterService interface {
	// Feed returns the changes to boot records, the boot policy and approved setups that the booter
	// has not seen. The caller passes the Seq of the previous response, or 0 to get everything.
	// If nothing has changed, Feed waits for a change, for at most the given duration.
	Feed(ctx context.Context, booter string, after int64, wait time.Duration) (BooterFeed, error)
	// ReportSightings reports boot requests seen on the network and returns the resulting boot
	// records.
	ReportSightings(ctx context.Context, booter string, s []Sighting) ([]BootRecord, error)
	// ReportBooter reports the booter's status, including the images that it has downloaded.
	ReportBooter(ctx context.Context, s BooterStatus) error
	// ReportTraces replaces this booter's stored boot traces (recent DHCP, TFTP and
	// HTTP exchanges) for the given machines.
	ReportTraces(ctx context.Context, booter string, ts []BootTrace) error
	// ImageByDigest returns the image with this manifest digest.
	ImageByDigest(ctx context.Context, digest string) (Image, error)
	// Blob opens the blob with this digest. The caller must close it.
	Blob(ctx context.Context, digest string) (io.ReadCloser, error)
	// Announce reports a new machine that has introduced itself on the boot bus, the booter's AMQP
	// service for machines that have no credentials yet.
	Announce(ctx context.Context, a Announcement) (Announced, error)
	// Survey reports the result of a read-only inspection of a machine's disks.
	Survey(ctx context.Context, serverUUID string, s Survey) error
	// ReportTask submits the progress or the result of a BusTask. A late or duplicate report is not an error.
	ReportTask(ctx context.Context, serverUUID string, r BusTaskReport) error
	// SessionChanged reports that a new machine's AMQP connection to the booter has ended, or that
	// another connection took, or tried to take, the name of the machine's AMQP queue.
	SessionChanged(ctx context.Context, serverUUID string, c SessionChange) error
	// TakeBundle returns the script and encrypted credential bundle of an approved
	// setup. It succeeds only once per approval.
	TakeBundle(ctx context.Context, serverUUID string, r TakeRequest) (TakenBundle, error)
	// PermitSetup allows a running setup to take a step that cannot be undone. It succeeds again if it
	// is repeated, and returns CodeConflict or CodeNotFound once the setup has ended.
	PermitSetup(ctx context.Context, serverUUID string, r SetupPermitRequest) error
	// SetupProgress appends lines to the install log of a running setup.
	SetupProgress(ctx context.Context, serverUUID string, p SetupProgress) error
	// SetupComplete reports that a setup succeeded.
	SetupComplete(ctx context.Context, serverUUID string, o SetupOutcome) error
	// SetupFailed reports that a setup failed.
	SetupFailed(ctx context.Context, serverUUID string, o SetupOutcome) error
	// TakeRootPassword returns the crypt(3) hash of a machine's root password, for one
	// network boot from an enrolled NIC. Each nonce works once.
	TakeRootPassword(ctx context.Context, mac string, q BootSecretRequest) (BootSecret, error)
	// RegisterErasureKey is called when a machine boots in order to erase its disks, from the NIC
	// with the given MAC address. It stores the hash of the key with which the machine will report
	// on the erasure, in place of any key from an earlier boot. It returns what the machine needs to
	// contact the control plane.
	RegisterErasureKey(ctx context.Context, mac string, r ErasureKeyRequest) (ErasureContact, error)
}

// The operations of BooterService.
var (
	OpFeed = &Operation{
		Route: "GET /v1/booter/feed", Actions: []Action{ActBooterFeed},
		ID: "booter-feed", Summary: "Follow changes to boot records, the boot policy and approved setups",
		LongPoll: true, Limits: Limits{Stores: "the booter's position"},
		Params: Params{
			"booter": `query:"booter" maxLength:"64" doc:"If set, it must be the name of the key's booter"`,
			"after":  `query:"after" minimum:"0" doc:"Position in the change feed; 0 returns everything"`,
			"wait":   `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for a change"`,
		},
	}
	OpReportSightings = &Operation{
		Route: "POST /v1/booter/sightings", Actions: []Action{ActBooterFeed},
		ID: "booter-sightings", Summary: "Report network boot requests",
		BodySchema: "Sightings",
		Limits: Limits{
			Body: DefaultBodyLimit, Objects: 2_000,
			Stores: "5,000 unknown NICs for each booter, and 10,000 in total",
		},
		Params: Params{"booter": `json:"booter,omitempty"`, "s": `json:"sightings" maxItems:"1000"`},
	}
	OpReportBooter = &Operation{
		Route: "POST /v1/booter/status", Actions: []Action{ActBooterFeed},
		ID: "booter-status", Summary: "Report the booter's status and staged images",
		Limits: Limits{Body: DefaultBodyLimit, Stores: "the newest status of each booter, of at most 256 KiB"},
	}
	// The limits of OpReportTraces leave room for the largest request that a booter sends: 128 traces
	// of 16 steps, each step with a boot decision and two base64-encoded packets of 640 bytes.
	OpReportTraces = &Operation{
		Route: "POST /v1/booter/traces", Actions: []Action{ActBooterFeed},
		ID: "booter-traces", Summary: "Report the booter's recent exchanges with machines",
		BodySchema: "Traces",
		Limits: Limits{
			Body: 8 << 20, Objects: 10_000,
			Stores: "5,000 traces for each booter and 20,000 in total, of at most 48 KiB each",
		},
		Params: Params{"booter": `json:"booter,omitempty"`, "ts": `json:"traces" maxItems:"128"`},
	}
	OpBlob = &Operation{
		Route: "GET /v1/blobs/{digest}", Actions: []Action{ActImageRead, ActBooterFeed},
		ID: "get-blob", Summary: "Download a blob",
		Custom: true, Produces: BlobMediaType, Limits: Limits{Stores: storesNothing},
	}
	OpAnnounce = &Operation{
		Route: "POST /v1/booter/announce", Actions: []Action{ActAnnounce},
		ID: "announce", Summary: "Report a machine that announced itself on the boot bus",
		Limits: Limits{Body: SysinfoBodyLimit, Stores: storesUnapproved},
	}
	OpSurvey = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/survey", Actions: []Action{ActAnnounce},
		ID: "survey", Summary: "Report a machine's disks",
		Lenient: true, Limits: Limits{Body: DefaultBodyLimit, Values: hardwareValues, Stores: storesUnapproved},
	}
	OpReportTask = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/burn-in", Actions: []Action{ActAnnounce},
		ID: "report-burn-in", Summary: "Report the progress or the result of a machine's burn-in or step",
		Lenient: true, Limits: Limits{Body: DefaultBodyLimit, Values: hardwareValues, Stores: storesUnapproved},
	}
	OpSessionChanged = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/session-changed", Actions: []Action{ActAnnounce},
		ID: "session-changed", Summary: "Report that another connection took, or tried to take, a machine's queue",
		Limits: Limits{Body: MediumBodyLimit, Stores: storesState},
	}
	OpTakeBundle = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/take", Actions: []Action{ActBooterInstall},
		ID: "take-bundle", Summary: "Fetch an approved setup's bundle; succeeds only once",
		Limits: Limits{Body: SmallBodyLimit, Stores: storesState},
	}
	OpPermitSetup = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/permit", Actions: []Action{ActBooterInstall},
		ID: "permit-setup", Summary: "Ask whether a running setup may write to the disks, or reboot",
		Limits: Limits{Body: SmallBodyLimit, Stores: storesState},
	}
	OpSetupProgress = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/progress", Actions: []Action{ActBooterInstall},
		ID: "report-progress", Summary: "Report the progress of a running setup",
		Limits: Limits{Body: DefaultBodyLimit, Stores: "the first and last lines of an approved setup"},
	}
	OpSetupComplete = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/setup-complete", Actions: []Action{ActBooterInstall},
		ID: "setup-complete", Summary: "Report that a setup succeeded",
		Limits: Limits{Body: DefaultBodyLimit, Stores: storesState},
	}
	OpSetupFailed = &Operation{
		Route: "POST /v1/booter/registrations/{uuid}/setup-failed", Actions: []Action{ActBooterInstall},
		ID: "setup-failed", Summary: "Report that a setup failed",
		Limits: Limits{Body: DefaultBodyLimit, Stores: storesState},
	}
	OpTakeRootPassword = &Operation{
		Route: "POST /v1/booter/boot-records/{mac}/root-password", Actions: []Action{ActBooterInstall},
		ID: "take-root-password", Summary: "Fetch the root password hash, once per boot",
		Limits: Limits{Body: SmallBodyLimit, Stores: storesState},
	}
	OpRegisterErasureKey = &Operation{
		Route: "POST /v1/booter/boot-records/{mac}/erasure-key", Actions: []Action{ActBooterInstall},
		ID: "register-erasure-key", Summary: "Register the key of a machine that has booted to erase its disks",
		Limits: Limits{Body: SmallBodyLimit, Stores: storesState},
	}
)

// A BooterFeed holds the changes that a booter has not seen, given its position in the
// change feed. Installs is always the complete list of approved setups.
type BooterFeed struct {
	Seq      int64        `json:"seq"`
	Records  []BootRecord `json:"records"`
	Policy   *BootPolicy  `json:"policy,omitempty"`
	Installs []Install    `json:"installs"`
	// Tasks is the complete list of the unfinished burn-ins (hardware stress tests) and steps of new machines
	// that are connected to a booter and await setup. Its JSON name is that of version 0.1.0.
	Tasks []BusTask `json:"burn_ins,omitempty"`
	// Prefetch is the complete list of images that unfinished rollouts will assign to machines. A
	// rollout waits until the booters have downloaded its image.
	Prefetch []ImageRef `json:"prefetch,omitempty"`
	// Checkpoint is a signed position in the audit log, no older than the changes in this response.
	// The booter sends it back in CheckpointHeader, which lets the control plane notice if its
	// database has been rolled back since.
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
	// Declined is the NIC's reserved address, if the NIC has found that another device uses it.
	Declined string `json:"declined,omitempty"`
}

// A BooterStatus is a booter's periodic status report.
type BooterStatus struct {
	Booter   string           `json:"booter,omitempty"`  // name of the booter
	Address  string           `json:"address,omitempty"` // the booter's address on the boot network; never leased to a machine
	Seq      int64            `json:"seq"`               // the Seq of the last BooterFeed that the booter has applied
	Staged   []string         `json:"staged"`            // manifest digests of the images that the booter has downloaded and can serve
	Errors   []string         `json:"errors,omitempty"`
	Counters map[string]int64 `json:"counters,omitempty"`
	// StagingErrors repeats those Errors that concern an image, by the image's manifest digest.
	StagingErrors map[string]string `json:"staging_errors,omitempty"`
	// Networks names the networks that an admin has assigned to the booter. The control plane fills
	// it in, and ignores the value in a booter's report.
	Networks []string `json:"networks,omitempty"`
	// Version is the version of muster-booter.
	Version string `json:"version,omitempty" maxLength:"256"`
	// Capability is the booter's feature level. A booter of version 0.1.0 sends none.
	Capability int `json:"capability,omitempty"`
	// OtherAddresses are the booter's addresses on the further networks that it serves.
	OtherAddresses []string `json:"other_addresses,omitempty" maxItems:"4096"`
	// Offline is set while the booter has no working interface and address, and so serves no
	// machine. The first entry of Errors gives the reason.
	Offline bool `json:"offline,omitempty"`
	// CA confirms which of the control plane's CA certificates the booter has saved. It is the result
	// of CAConfirmation, and so is empty unless there are several, as during a rotation of the CA.
	CA string `json:"ca,omitempty" maxLength:"64"`
	// Proxy is set if the site's DHCP server, not the booter, assigns addresses.
	Proxy bool `json:"proxy,omitempty"`
	// SignedLoaders is set if the booter has shim and GRUB for x64, which Secure Boot requires.
	SignedLoaders bool `json:"signed_loaders,omitempty"`
	// Run identifies this booter process. Sessions lists the IDs of the connections that new machines
	// had open to the process when it had applied the change feed up to Seq. A connection that is not
	// listed, or that belongs to an earlier process, has ended. Operators are shown only the number
	// of connections, in SessionCount.
	Run          string   `json:"run,omitempty"`
	Sessions     []string `json:"sessions,omitempty"`
	SessionCount int      `json:"bus_sessions,omitempty"`
	// Stopped marks the last report of a booter process that is shutting down. All its
	// connections are closed.
	Stopped      bool              `json:"stopped,omitempty"`
	OtherServers []OtherDHCPServer `json:"other_servers,omitempty"`
	Loops        []LoopingMachine  `json:"loops,omitempty"`
	LastSeen     *time.Time        `json:"last_seen,omitempty"`
	// Time is the reading of the booter's clock. Operators see only ClockSkewSeconds, which is how
	// far that clock was ahead of the control plane's, or 0 if they differed by less than
	// MinClockSkew.
	Time             time.Time `json:"time,omitzero"`
	ClockSkewSeconds int64     `json:"clock_skew_seconds,omitempty"`
}

// The lowest Capability of a booter that has each feature.
const (
	// VLANCapability is needed for AdminNetwork.VLAN, which an older booter ignores.
	VLANCapability = 15
	// ImageNeedsCapability is needed for a manifest that has steps, ImageSystem.X86Level or ImageSystem.MemoryMiB.
	// An older booter drops those fields, and then finds the manifest's digest wrong.
	ImageNeedsCapability = 15
)

// MaxBooterErrors is the maximum length of BooterStatus.Errors.
const MaxBooterErrors = 64

// Addresses returns Address, if it is known, and OtherAddresses.
func (b *BooterStatus) Addresses() []string {
	if b.Address == "" {
		return b.OtherAddresses
	}
	return append([]string{b.Address}, b.OtherAddresses...)
}

// An AddressSource says who gives the machines of a network their addresses.
type AddressSource int

// The values of AddressSource.
const (
	UnknownSource AddressSource = iota // no booter of the network has reported, or only some are proxies
	FromBooters                        // booters give each NIC its reserved address
	FromSiteDHCP                       // the booters are proxies, so the reserved addresses are not used
)

// AddressSources returns the AddressSource of each network that one of the booters serves, by its name.
func AddressSources(booters []BooterStatus) map[string]AddressSource {
	sources := map[string]AddressSource{}
	for i := range booters {
		source := FromBooters
		if booters[i].Proxy {
			source = FromSiteDHCP
		}
		for _, name := range booters[i].Networks {
			if other, isKnown := sources[name]; isKnown && other != source {
				sources[name] = UnknownSource
			} else {
				sources[name] = source
			}
		}
	}
	return sources
}

// IsElsewhere reports whether a booter has no part in booting a machine. The first argument lists the
// networks that the booter serves, and the others are the networks of the machine's boot records. If
// the machine has no boot record, or a record without a network, any booter may be involved, and the
// result is false.
func IsElsewhere(served []string, networks ...string) bool {
	if len(networks) == 0 {
		return false
	}
	return !slices.ContainsFunc(networks, func(n string) bool { return n == "" || slices.Contains(served, n) })
}

// An OtherDHCPServer is a DHCP server other than the booter that was seen on a boot
// segment.
type OtherDHCPServer struct {
	Address string `json:"address"` // the server identifier (DHCP option 54)
	// Same counts the server's DHCP replies that agree with the boot records, as the replies of
	// another muster booter would. Differs counts the replies that disagree, or that went to
	// machines without a boot record.
	Same    int64 `json:"same"`
	Differs int64 `json:"differs"`
	// MAC and Offered are an example of a differing reply. Offered is empty if the
	// server rejected the address that the machine requested.
	MAC       string    `json:"mac,omitempty"`
	Offered   string    `json:"offered,omitempty"`
	FirstSeen time.Time `json:"first_seen"`
	LastSeen  time.Time `json:"last_seen"`
}

// ConflictingServers returns the DHCP servers whose offers contradict the boot records and can
// divert machines from this booter. It returns nil in proxy mode, where the site's own DHCP server
// is expected to answer.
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

// An Announcement is the description of itself (sysinfo) that a new machine without credentials has
// sent to its booter over AMQP. The booter validates it, and the control plane validates it again.
type Announcement struct {
	ServerUUID string          `json:"server_uuid"` // taken from the AMQP routing key
	MAC        string          `json:"mac"`         // taken from the AMQP queue name
	Session    string          `json:"session"`     // identifies the machine's connection to the booter
	Source     string          `json:"source"`      // remote address of the connection
	PublicKey  string          `json:"public_key,omitempty"`
	Booter     string          `json:"booter,omitempty"`
	Run        string          `json:"run,omitempty"` // see BooterStatus.Run
	Sysinfo    json.RawMessage `json:"sysinfo"`
}

// Announced is the response to an Announcement.
type Announced struct {
	State  RegistrationState `json:"state"`
	Survey bool              `json:"survey"` // the booter should inspect the machine's disks over the connection that sent the Announcement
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

// A SessionChange reports that a new machine's connection to its booter (its session) has ended, or
// that another connection has tried to act as the same machine.
type SessionChange struct {
	Session   string `json:"session"`        // the new session; empty if there is none, or if it was rejected
	Lost      string `json:"lost,omitempty"` // the session that ended; empty if none did
	MAC       string `json:"mac"`
	Source    string `json:"source"`
	PublicKey string `json:"public_key,omitempty"`
	Reason    string `json:"reason"`
}
