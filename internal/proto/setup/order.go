package setup

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/strictjson"
)

// The environment variables that carry an Order (the setup parameters). The agent runs
// the setup script with only these.
const (
	EnvServerUUID = "MUSTER_SERVER_UUID"
	EnvAttempt    = "MUSTER_ATTEMPT"
	EnvTime       = "MUSTER_TIME"
	EnvHostname   = "MUSTER_HOSTNAME"
	EnvPlan       = "MUSTER_PLAN"
	EnvBundle     = "MUSTER_BUNDLE"
	EnvOtherURLs  = "MUSTER_OTHER_URLS" // optional
	EnvAsks       = "MUSTER_ASKS"       // optional
)

// maxEnv limits the size of one variable, because Linux rejects argument strings of 128
// KiB.
const maxEnv = 120 << 10

// maxUnixTime is the last second of the year 9999.
const maxUnixTime = 253402300799

var originPattern = regexp.MustCompile(`^https://[A-Za-z0-9.:\[\]-]+$`)

// An Order holds the machine-specific parameters of one approved setup.
type Order struct {
	ServerUUID string
	Attempt    int64
	Time       time.Time // the time to set the machine's clock to, in whole seconds
	Hostname   string    // empty if none was chosen
	Plan       api.SetupPlan
	Bundle     []byte // the encrypted credential bundle
	// OtherURLs are the addresses of further replicas of musterd. They travel outside the encrypted
	// bundle, which is safe because a machine trusts a replica only if its certificate is from the
	// CA in the bundle.
	OtherURLs []string
	// Asks is set if the machine must ask for permission before each step that cannot be undone. It is
	// not set if the booter is too old to pass the question on.
	Asks bool
}

// Env encodes the setup parameters as environment variables. It applies the validation
// of ParseOrder, so parameters that the machine would reject are never sent.
func (o Order) Env() (map[string]string, error) {
	plan, err := json.Marshal(o.Plan)
	if err != nil {
		return nil, fmt.Errorf("encoding the setup plan of %s: %w", o.ServerUUID, err)
	}
	env := map[string]string{
		EnvServerUUID: o.ServerUUID,
		EnvAttempt:    strconv.FormatInt(o.Attempt, 10),
		EnvTime:       strconv.FormatInt(o.Time.Unix(), 10),
		EnvHostname:   o.Hostname,
		EnvPlan:       string(plan),
		EnvBundle:     base64.StdEncoding.EncodeToString(o.Bundle),
	}
	if len(o.OtherURLs) > 0 {
		env[EnvOtherURLs] = strings.Join(o.OtherURLs, " ")
	}
	if o.Asks {
		env[EnvAsks] = "1"
	}
	if _, err := ParseOrder(env); err != nil {
		return nil, err
	}
	return env, nil
}

// ParseOrder decodes and validates the setup parameters that Env encoded.
func ParseOrder(env map[string]string) (Order, error) {
	var o Order
	for _, k := range []string{EnvServerUUID, EnvAttempt, EnvTime, EnvHostname, EnvPlan, EnvBundle} {
		v := env[k]
		if v == "" && k != EnvHostname {
			return o, fmt.Errorf("the setup parameters have no %s", k)
		}
		if len(v) > maxEnv {
			return o, fmt.Errorf("%s is %d bytes, but the limit is at most %d; exclude disks that the setup does not need", k, len(v), maxEnv)
		}
		if strings.ContainsAny(v, "\x00\r\n") {
			return o, fmt.Errorf("%s contains a NUL or line break character", k)
		}
	}

	o.ServerUUID = env[EnvServerUUID]
	if !isCanonicalUUID(o.ServerUUID) {
		return Order{}, fmt.Errorf("%s is not a machine UUID in canonical format", EnvServerUUID)
	}
	attempt, ok := parseDecimal(env[EnvAttempt])
	if !ok || attempt < 1 {
		return Order{}, fmt.Errorf("%s is not a setup attempt number", EnvAttempt)
	}
	o.Attempt = attempt
	secs, ok := parseDecimal(env[EnvTime])
	if !ok || secs < 1 || secs > maxUnixTime {
		return Order{}, fmt.Errorf("%s is not a valid Unix time", EnvTime)
	}
	o.Time = time.Unix(secs, 0).UTC()
	o.Asks = env[EnvAsks] != ""
	o.Hostname = env[EnvHostname]
	if o.Hostname != "" && !api.ValidHostname(o.Hostname) {
		return Order{}, fmt.Errorf("%s is not a single RFC 1123 label", EnvHostname)
	}
	var err error
	if o.Bundle, err = base64.StdEncoding.Strict().DecodeString(env[EnvBundle]); err != nil {
		return Order{}, fmt.Errorf("%s is not base64", EnvBundle)
	}
	for _, address := range strings.Fields(env[EnvOtherURLs]) {
		if len(address) > 300 || !originPattern.MatchString(address) {
			return Order{}, fmt.Errorf("%s is not a list of https://HOST:PORT", EnvOtherURLs)
		}
		o.OtherURLs = append(o.OtherURLs, address)
	}

	if o.Plan, err = parsePlan(env[EnvPlan]); err != nil {
		return Order{}, err
	}
	if o.Plan.ServerUUID != o.ServerUUID {
		return Order{}, fmt.Errorf("the setup plan is for machine %q, but the setup parameters are for %s", o.Plan.ServerUUID, o.ServerUUID)
	}
	if o.Plan.Hostname != o.Hostname {
		return Order{}, fmt.Errorf("the setup plan's hostname %q differs from %q in the setup parameters", o.Plan.Hostname, o.Hostname)
	}
	return o, nil
}

func isCanonicalUUID(s string) bool {
	canonical, err := api.ParseUUID(s)
	if err != nil {
		return false
	}
	return canonical == s
}

// parsePlan decodes a setup plan from JSON, and checks its digest.
func parsePlan(s string) (api.SetupPlan, error) {
	var p api.SetupPlan
	if err := strictjson.Unmarshal([]byte(s), &p); err != nil {
		return p, fmt.Errorf("%s is not a setup plan: %v", EnvPlan, err)
	}
	if got := PlanDigest(p); p.Digest != got {
		return api.SetupPlan{}, fmt.Errorf("the plan's digest is %q, but its content hashes to %s: it was modified in transit", p.Digest, got)
	}
	return p, nil
}

// Check returns an error if the decrypted credential bundle is incomplete or does not
// belong to this setup.
func (o Order) Check(b Bundle) error {
	switch {
	case b.ServerUUID != o.ServerUUID:
		return fmt.Errorf("the credential bundle is for machine %s, but the setup parameters are for %s", b.ServerUUID, o.ServerUUID)
	case b.Attempt != o.Attempt:
		return fmt.Errorf("the credential bundle is for setup attempt %d, but the setup parameters are for attempt %d", b.Attempt, o.Attempt)
	case b.Plan != o.Plan.Digest:
		return fmt.Errorf("the credential bundle was created for a different plan than the one in the setup parameters")
	case len(b.ProofKey) < 32 || b.APIKey == "" || b.URL == "":
		return fmt.Errorf("the credential bundle is incomplete")
	}
	return nil
}

// parseDecimal parses a decimal integer in canonical form, without a plus sign or leading zeros.
func parseDecimal(s string) (n int64, ok bool) {
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		return 0, false
	}
	return n, strconv.FormatInt(n, 10) == s
}
