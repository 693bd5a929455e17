package host

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed"
)

// A linkPlane is a fake control plane that serves the link API over TLS with its own
// CA.
type linkPlane struct {
	*httptest.Server
	t       *testing.T
	key     *ecdsa.PrivateKey
	ca      *x509.Certificate
	caPEM   string
	mu      sync.Mutex
	issued  int64
	certTTL time.Duration // lifetime of issued certificates

	declaration   *resource.Declaration
	peers         shared.Log
	orders        []api.CommandKind // repeated until carried out, because the agent may interrupt a poll
	refusal       *api.Problem
	failsNextPoll bool
	last          int64 // the agent is cut off once this generation is delivered
	reports       []resource.Report
	owned         []resource.Owned
	profile       api.Profile
	hardware      api.Hardware
	services      api.Services
	health        [][]api.PlacementHealth // every health report received
	requests      []string                // path and authentication method of each request
	polls         []api.LinkPoll
	from          []string // path and remote address of each request
	quorumVersion string   // of the assignment, which has no instruction
	onOwned       func()   // called when the mirror is requested
	onRefusal     func()   // called before a request is refused
}

func newLinkPlane(t *testing.T) *linkPlane {
	t.Helper()
	p := &linkPlane{t: t, certTTL: 30 * 24 * time.Hour}
	var err error
	if p.key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
		t.Fatal(err)
	}
	of := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test CA"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, DNSNames: []string{"127.0.0.1"}}
	p.ca = p.sign(of, of, &p.key.PublicKey)
	p.caPEM = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.ca.Raw}))
	p.start(testbed.Address())
	t.Cleanup(func() { p.Close() })
	return p
}

func (p *linkPlane) sign(of, by *x509.Certificate, key any) *x509.Certificate {
	der, err := x509.CreateCertificate(rand.Reader, of, by, key, p.key)
	if err != nil {
		panic(err)
	}
	c, err := x509.ParseCertificate(der)
	if err != nil {
		panic(err)
	}
	return c
}

func (p *linkPlane) start(addr string) {
	p.Server = httptest.NewUnstartedServer(http.HandlerFunc(p.serve))
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	own := p.sign(&x509.Certificate{SerialNumber: big.NewInt(2), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), IPAddresses: loopback}, p.ca, &key.PublicKey)
	p.TLS = &tls.Config{ClientAuth: tls.RequestClientCert, Certificates: []tls.Certificate{{Certificate: [][]byte{own.Raw}, PrivateKey: key}}}
	p.Listener.Close()
	p.Listener = listen(p.t, addr)
	p.StartTLS()
}

// caller returns how a request authenticated, such as "key", "certificate" or "lapsed
// certificate".
func (p *linkPlane) caller(r *http.Request) string {
	if len(r.TLS.PeerCertificates) > 0 {
		c := r.TLS.PeerCertificates[0]
		switch {
		case c.CheckSignatureFrom(p.ca) != nil:
			return "stranger"
		case time.Now().After(c.NotAfter):
			return "lapsed certificate"
		}
		return "certificate"
	}
	return map[bool]string{true: "key", false: "nobody"}[strings.HasPrefix(r.Header.Get("Authorization"), "Bearer mus_planted")]
}

func (p *linkPlane) serve(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	who := p.caller(r)
	p.from = append(p.from, strings.TrimPrefix(r.URL.Path, "/v1/")+" from "+r.RemoteAddr)
	p.requests = append(p.requests, strings.TrimPrefix(r.URL.Path, "/v1/")+" by "+who)
	refuse := p.refusal
	if p.failsNextPoll && r.URL.Path == "/v1/link/next" {
		p.failsNextPoll = false
		refuse = api.Problemf(api.CodeUnavailable, "not now")
	}
	if refuse == nil && (who == "nobody" || who == "stranger" || who != "certificate" && strings.HasPrefix(r.URL.Path, "/v1/link/") && r.URL.Path != "/v1/link/certificate") {
		refuse = api.Problemf(api.CodeUnauthenticated, "a certificate is needed, not a %s", who)
	}
	if refuse != nil {
		if p.onRefusal != nil {
			p.onRefusal()
		}
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(refuse.Status)
		json.NewEncoder(w).Encode(refuse)
		return
	}
	switch r.Method + " " + r.URL.Path {
	case "POST /v1/link/certificate":
		json.NewEncoder(w).Encode(p.certificate(decodeBody[api.CertificateRequest](r)))
	case "POST /v1/link/next":
		json.NewEncoder(w).Encode(p.next(decodeBody[api.LinkPoll](r)))
	case "POST /v1/link/report":
		report := decodeBody[resource.Report](r)
		p.reports = append(p.reports, report)
		if report.Trigger == resource.TriggerRequested || report.Trigger == resource.TriggerRetire {
			p.orders = nil
		}
	case "POST /v1/link/key":
		p.orders = nil
		json.NewEncoder(w).Encode(api.LinkKey{APIKey: "mus_planted_next"})
	case "PUT /v1/link/owned":
		p.owned = decodeBody[ownedList](r).Owned
	case "GET /v1/link/owned":
		if p.onOwned != nil {
			p.onOwned()
		}
		json.NewEncoder(w).Encode(ownedList{p.owned})
	case "PUT /v1/link/health":
		p.health = append(p.health, decodeBody[struct{ Health []api.PlacementHealth }](r).Health)
	case "PUT /v1/link/quorum":
		json.NewEncoder(w).Encode(api.QuorumAssignment{Version: p.quorumVersion})
	case "PUT /v1/link/profile":
		p.profile = decodeBody[api.Profile](r)
	case "PUT /v1/link/services":
		p.services = decodeBody[api.Services](r)
	case "PUT /v1/link/hardware":
		p.hardware = decodeBody[api.Hardware](r)
	case "POST /v1/agent/heartbeat": // a restarted agent checks its credential
		w.Write([]byte("{}"))
	case "POST /v1/agent/refresh":
		json.NewEncoder(w).Encode(api.Registration{})
	default:
		p.t.Errorf("asked for %s %s", r.Method, r.URL.Path)
	}
}

// missing returns the skipped documents that p lacks. That always includes reports, which the tests await.
func (p *linkPlane) missing(skipped *api.SkippedUploads) (kinds []api.Document) {
	if skipped == nil {
		return nil
	}
	documents, digests := []any{p.profile, p.services, p.hardware}, maps.Clone(skipped.Digests)
	if p.owned != nil {
		documents = append(documents, p.owned)
	}
	if len(p.health) > 0 {
		documents = append(documents, p.health[len(p.health)-1])
	}
	for _, d := range documents {
		kind, digest := api.DocumentDigest(d)
		if digests[kind] == digest {
			delete(digests, kind)
		}
	}
	return slices.Sorted(maps.Keys(digests))
}

type ownedList struct {
	Owned []resource.Owned `json:"owned"`
}

var loopback = []net.IP{net.IPv4(127, 0, 0, 1)}

// listen listens on addr, retrying if it was only just closed. A forked child holds the
// old listener until it calls exec.
func listen(t *testing.T, addr string) (l net.Listener) {
	t.Helper()
	testbed.WaitForSuccess(t, addr+" to be free", func() (err error) {
		l, err = net.Listen("tcp", addr)
		return err
	})
	return l
}

func decodeBody[T any](r *http.Request) (v T) {
	if err := json.NewDecoder(r.Body).Decode(&v); err != nil {
		panic(err)
	}
	return v
}

func (p *linkPlane) certificate(q api.CertificateRequest) api.Certificate {
	block, _ := pem.Decode([]byte(q.CSR))
	csr, err := x509.ParseCertificateRequest(block.Bytes)
	if err != nil || csr.CheckSignature() != nil {
		p.t.Errorf("the request: %v", err)
	}
	p.issued++
	from := time.Now().Add(-time.Minute)
	c := p.sign(&x509.Certificate{SerialNumber: big.NewInt(100 + p.issued), Subject: pkix.Name{CommonName: "n1"}, NotBefore: from, NotAfter: from.Add(p.certTTL)}, p.ca, csr.PublicKey)
	return api.Certificate{Certificate: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})), NodeID: "n1"}
}

func (p *linkPlane) next(q api.LinkPoll) api.LinkResponse {
	if missing := p.missing(q.Skipped); len(missing) > 0 {
		return api.LinkResponse{Missing: missing}
	}
	p.polls = append(p.polls, q)
	a := api.LinkResponse{NextSeconds: 1, Commands: p.orders, Quorum: q.Quorum != p.quorumVersion}
	if u, needed := p.peers.Update(resource.SharedPeers, q.Shared.Peers.SharedVersion); needed {
		a.Shared = append(a.Shared, u)
	}
	if d := p.declaration; d != nil && d.Generation > q.CurrentGeneration {
		a.Generation, a.Declaration = d.Generation, d
		if d.Generation == p.last {
			p.refusal = api.Problemf(api.CodeUnavailable, "cut off")
		}
	}
	return a
}

// declare sets the node's declaration.
func (p *linkPlane) declare(b *testHost, generation int64, text string) {
	p.t.Helper()
	d, err := resource.Parse("test", []byte(b.expand(text)))
	if err != nil {
		p.t.Fatal(err)
	}
	d.Generation = generation
	p.mu.Lock()
	defer p.mu.Unlock()
	p.declaration = &d
}

// waitUntil waits for a condition.
func (p *linkPlane) waitUntil(what string, cond func() bool) {
	p.t.Helper()
	met := testbed.Poll(func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return cond()
	})
	if !met {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.t.Fatalf("timed out waiting until %s; requests %q, reports %+v", what, p.requests, p.reports)
	}
}

// awaitReport waits for a report with this generation, trigger and outcome.
func (p *linkPlane) awaitReport(generation int64, trigger string, outcome resource.Outcome) resource.Report {
	p.t.Helper()
	var got resource.Report
	p.waitUntil(fmt.Sprintf("report %d %s %s", generation, trigger, outcome), func() bool {
		for _, r := range p.reports {
			if r.Generation == generation && r.Trigger == trigger && r.Outcome == outcome {
				got = r
				return true
			}
		}
		return false
	})
	return got
}

// A process is a running muster-host.
type process struct {
	end  context.CancelFunc
	done chan int
	out  bytes.Buffer
}

func (b *testHost) start(p *linkPlane) *process {
	b.t.Helper()
	if _, err := os.Lstat(credentialFile(b.state)); err != nil {
		if err := credential.Store(credentialFile(b.state), setup.Credential{URL: p.URL, CA: p.caPEM, APIKey: "mus_planted", ServerUUID: machine}); err != nil {
			b.t.Fatal(err)
		}
	}
	return b.startWith(b.t.Context())
}

// startWith starts the agent of an enrolled machine.
func (b *testHost) startWith(ctx context.Context) *process {
	ctx, cancel := context.WithCancel(ctx)
	r := &process{end: cancel, done: make(chan int, 1)}
	go func() { r.done <- runCommand(ctx, []string{"run", "--state", b.state}, nil, &r.out, &r.out) }()
	b.t.Cleanup(func() { r.stop() })
	return r
}

// stop stops the agent and returns its exit status and output.
func (r *process) stop() (int, string) {
	r.end()
	code := <-r.done
	r.done <- code
	return code, r.out.String()
}
