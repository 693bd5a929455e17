package statuscmd

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// writeSupportBundle implements "muster doctor --bundle [FILE]".
func writeSupportBundle(ctx context.Context, a *cmdutil.App, args []string) error {
	now := a.Now().UTC()
	path := "muster-support-" + now.Format("20060102T150405Z") + ".tar.gz"
	if len(args) > 0 {
		path = args[0]
	}
	b, err := collectBundle(ctx, a, now)
	if err != nil {
		return err
	}
	if err := b.save(a.Abs(path)); errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("cannot write the support bundle: %s already exists; choose another name", path)
	} else if err != nil {
		return fmt.Errorf("cannot write the support bundle: %w", err)
	}
	for _, name := range slices.Sorted(maps.Keys(b.Missing)) {
		a.Warn(a.Stderr, "left out %s: %s", name, b.Missing[name])
	}
	return a.PrintResultf(map[string]any{"file": path, "files": b.Files, "missing": b.Missing},
		"wrote %s; it has no secrets, but it names your hosts, addresses and operators", path)
}

// A supportBundle collects the files of a support archive. Its exported fields are written to manifest.json.
type supportBundle struct {
	CreatedAt time.Time         `json:"created_at"`
	Files     []string          `json:"files"`
	Missing   map[string]string `json:"missing"` // why each missing file was left out, by file name

	contents [][]byte // in the order of Files
}

// add adds a file. A value that is not a []byte is encoded as JSON.
func (b *supportBundle) add(name string, v any) error {
	content, raw := v.([]byte)
	if !raw {
		var text bytes.Buffer
		if err := cmdutil.WriteJSON(&text, v); err != nil {
			return fmt.Errorf("cannot encode %s: %w", name, err)
		}
		content = text.Bytes()
	}
	b.Files = append(b.Files, name)
	b.contents = append(b.contents, content)
	return nil
}

// collectBundle runs the checks of "muster doctor", and reads the files in bundleParts. A part that
// cannot be read is recorded as missing, and is not an error.
func collectBundle(ctx context.Context, a *cmdutil.App, now time.Time) (*supportBundle, error) {
	e, err := examine(ctx, a)
	if err != nil {
		return nil, err
	}
	b := &supportBundle{CreatedAt: now, Missing: map[string]string{}}
	versions := map[string]any{
		"muster":   api.Version{Version: api.Build, Capability: api.Capability},
		"platform": runtime.GOOS + "/" + runtime.GOARCH,
	}
	if e.server != nil {
		versions["musterd"] = api.Version{Version: e.server.Version, Capability: e.server.Capability, Time: e.server.Time}
	}
	if err := errors.Join(b.add("versions.json", versions), b.add("doctor.json", e.Diagnosis)); err != nil {
		return nil, err
	}
	for _, part := range bundleParts {
		if e.stopped != "" {
			// The control plane is unreachable or refuses the credentials, so this call would fail too.
			b.Missing[part.file] = "see the failed checks in doctor.json"
			continue
		}
		v, err := part.read(ctx, a.Client)
		if err != nil {
			b.Missing[part.file] = describeFailure(err)
			continue
		}
		if err := b.add(part.file, v); err != nil {
			return nil, err
		}
	}
	return b, errors.Join(ctx.Err(), b.add("manifest.json", b))
}

// save writes the archive to a new file that only its owner can read.
func (b *supportBundle) save(path string) (err error) {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err = errors.Join(err, f.Close()); err != nil {
			os.Remove(path)
		}
	}()
	compressed := gzip.NewWriter(f)
	archive := tar.NewWriter(compressed)
	for i, name := range b.Files {
		header := &tar.Header{Name: "muster-support/" + name, Mode: 0o600, Size: int64(len(b.contents[i])), ModTime: b.CreatedAt}
		if err := archive.WriteHeader(header); err != nil {
			return err
		}
		if _, err := archive.Write(b.contents[i]); err != nil {
			return err
		}
	}
	return errors.Join(archive.Close(), compressed.Close())
}

// bundleParts lists the files of a support bundle, and the only API fields that each may contain. A field
// that is added to the API stays out until it is listed here.
//
// Never list a field with free text, or with an error message that may quote
// another program, because either can contain a secret.
var bundleParts = []bundlePart{
	selectFields("status.json", readBundleStatus, `as_of planned_at machines.* nodes.* disks.* placements.* placement_health.* booters.*
		modules.*.desired modules.*.updated modules.*.healthy modules.*.minimum modules.*.rollout
		capacity.total.* capacity.reserved.* capacity.allocated.* install_total rollout_totals.* attention_totals.*
		attention.kind attention.severity attention.object.kind attention.object.id attention.message
		installs.machine installs.started_at installs.percent`),
	selectFields("replicas.json", fromFleet(cmdutil.Fleet.Replicas), `id host url status answering version started_at last_seen clock_offset_ms`),
	selectFields("booters.json", fromFleet(cmdutil.Fleet.Booters), `booter version address seq staged counters.*
		proxy bus_sessions stopped last_seen clock_skew_seconds
		other_servers.address other_servers.same other_servers.differs loops.mac loops.count`),
	selectFields("config/boot-policy.json", fromFleet(cmdutil.Fleet.BootPolicy), `seq adopt_disks answer_only_pxe auto_enroll burn_in_seconds
		enrollment_pi.name enrollment_pi.digest rescue_pi.name rescue_pi.digest networks.name networks.prefix networks.start networks.end
		networks.gateway networks.resolvers networks.interface networks.giaddrs networks.lease_seconds`),
	selectFields("config/budget.json", fromFleet(cmdutil.Fleet.Budget), `domain limit max_faulty max_unavailable min_healthy_seconds`),
	selectFields("config/images.json", readBundleImages, `name digest kind added_at
		variants.arch variants.files.role variants.files.digest variants.files.size`),
	selectFields("config/modules.json", readBundleModules, `module version desired added_at`),
	selectFields("config/providers.json", fromFleet(cmdutil.Fleet.Providers), `name kind added_at`),
	selectFields("config/webhooks.json", fromFleet(cmdutil.Fleet.Webhooks), `name kinds pending failed consecutive_failures delivered_at`),
	selectFields("rollouts.json", readBundleRollouts, `rollout_id kind module state rollback_of from.version to.version image.name
		total started verified started_at progress_at`),
	selectFields("machines.json", readBundleMachines, `id name status serial uuid vendor product mac address image running_image cpus memory_mib disk_count
		machine_state registration_state node_id connected last_seen attention_count`),
	selectFields("nodes.json", readBundleNodes, `node_id hostname server_uuid policy state held created_at last_seen
		link.linked link.last_linked link.version link.capability link.current_generation link.image.name link.clock_skew_seconds`),
	selectFields("audit.json", readBundleAudit, `seq at actor action subject detail.*`),
	// The metrics need no filtering: their labels have fixed values, apart from the names of modules.
	{file: "metrics.txt", read: func(ctx context.Context, f cmdutil.Fleet) (any, error) { return f.Metrics(ctx) }},
}

// A bundlePart is one file of a support bundle.
type bundlePart struct {
	file string
	read func(context.Context, cmdutil.Fleet) (any, error)
	// source is the API type that the file is made from, and fields are the JSON paths that are kept. A
	// test uses the two to check that each path exists in that type.
	source reflect.Type
	fields []string
}

// selectFields returns a bundlePart that calls the function read, and keeps only some fields of the result.
// The argument fields lists them, separated by white space. Each is a dotted path of JSON names, in which
// * stands for any one name. Where a path meets an array, its remainder applies to every element.
func selectFields[T any](file string, read func(context.Context, cmdutil.Fleet) (T, error), fields string) bundlePart {
	p := bundlePart{file: file, source: reflect.TypeFor[T](), fields: strings.Fields(fields)}
	p.read = func(ctx context.Context, f cmdutil.Fleet) (any, error) {
		v, err := read(ctx, f)
		if err != nil {
			return nil, err
		}
		text, err := json.Marshal(v)
		if err != nil {
			return nil, err
		}
		var generic any
		in := json.NewDecoder(bytes.NewReader(text))
		in.UseNumber()
		if err := in.Decode(&generic); err != nil {
			return nil, err
		}
		return keepFields(generic, p.fields), nil
	}
	return p
}

// keepFields returns a copy of the decoded JSON value v with only the fields at the given dotted paths.
// A path selects only scalars. If it ends at an object, none of that object's fields are kept.
func keepFields(v any, paths []string) any {
	switch v := v.(type) {
	case []any:
		kept := make([]any, len(v))
		for i := range v {
			kept[i] = keepFields(v[i], paths)
		}
		return kept
	case map[string]any:
		kept := map[string]any{}
		for name, value := range v {
			var below []string // the remainders of the paths that start with this field
			for _, path := range paths {
				first, rest, _ := strings.Cut(path, ".")
				if path != "" && (first == name || first == "*") {
					below = append(below, rest)
				}
			}
			if len(below) > 0 {
				kept[name] = keepFields(value, below)
			}
		}
		return kept
	}
	if slices.Contains(paths, "") { // a path ends at this scalar
		return v
	}
	return nil
}

// fromFleet adapts a method expression, such as cmdutil.Fleet.Replicas, to the argument order of selectFields.
func fromFleet[T any](method func(cmdutil.Fleet, context.Context) (T, error)) func(context.Context, cmdutil.Fleet) (T, error) {
	return func(ctx context.Context, f cmdutil.Fleet) (T, error) { return method(f, ctx) }
}

func readBundleImages(ctx context.Context, f cmdutil.Fleet) ([]api.Image, error) {
	return api.All(ctx, f.Images, api.ImageFilter{})
}

func readBundleModules(ctx context.Context, f cmdutil.Fleet) ([]api.ModuleVersion, error) {
	return api.All(ctx, f.Modules, api.ModuleFilter{})
}

func readBundleNodes(ctx context.Context, f cmdutil.Fleet) ([]api.Node, error) {
	return api.All(ctx, f.Nodes, api.NodeFilter{})
}

// plainAttention lists the kinds of status item whose messages are safe for a support bundle, because they
// contain only names and numbers.
var plainAttention = []api.AttentionKind{
	api.AttentionBelowMinimum, api.AttentionDiskMissing, api.AttentionDiskFailing, api.AttentionBooterDown,
	api.AttentionNodeDisconnected, api.AttentionBootLoop, api.AttentionNoEnrollmentImage,
	api.AttentionClockStepped, api.AttentionClockSkew, api.AttentionClockImplausible, api.AttentionBehind,
	api.AttentionStorageFull, api.AttentionStorageLow,
}

// readBundleStatus returns the fleet's status without the messages that could contain a secret.
func readBundleStatus(ctx context.Context, f cmdutil.Fleet) (api.FleetStatus, error) {
	s, err := f.FleetStatus(ctx, api.StatusFilter{All: true})
	for i, item := range s.Attention {
		if !slices.Contains(plainAttention, item.Kind) {
			s.Attention[i].Message = ""
		}
	}
	return s, err
}

func readBundleRollouts(ctx context.Context, f cmdutil.Fleet) ([]api.Rollout, error) {
	newest, err := f.Rollouts(ctx, api.RolloutFilter{})
	return newest.Items, err
}

func readBundleMachines(ctx context.Context, f cmdutil.Fleet) (all []api.MachineView, err error) {
	filter := api.MachineViewFilter{Limit: 1000}
	for {
		page, err := f.MachineViews(ctx, filter)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Items...)
		if page.Next == "" {
			return all, nil
		}
		filter.After = page.Next
	}
}

// stateName matches the name of a lifecycle state.
var stateName = regexp.MustCompile(`^[a-z_]{1,32}$`)

// readBundleAudit returns the newest audit entries, oldest first. To keep secrets out, it drops
// all of an entry's details except numbers, booleans, and the "from" and "to" states of a transition.
func readBundleAudit(ctx context.Context, f cmdutil.Fleet) ([]api.AuditEntry, error) {
	page, err := f.Audit(ctx, api.AuditFilter{Paging: api.Paging{Limit: 1000}, NewestFirst: true})
	if err != nil {
		return nil, err
	}
	slices.Reverse(page.Items)
	for i := range page.Items {
		e := &page.Items[i]
		isAnonymous := e.Actor == (api.Caller{}).String()
		if isAnonymous && !api.IsRefusalSubject(e.Subject) {
			// Keep only the subject's type. After a failed login, the name in the subject may be a
			// password that was typed into the wrong field.
			e.Subject, _, _ = strings.Cut(e.Subject, "/")
		}
		var detail map[string]any
		_ = json.Unmarshal(e.Detail, &detail) // a detail that is not a JSON object is dropped
		maps.DeleteFunc(detail, func(name string, value any) bool {
			switch value := value.(type) {
			case float64, bool:
				return false
			case string:
				isState := (name == "from" || name == "to") && stateName.MatchString(value)
				return !isState
			}
			return true
		})
		e.Detail, _ = json.Marshal(detail) // this cannot fail, because detail was decoded from JSON
	}
	return page.Items, nil
}
