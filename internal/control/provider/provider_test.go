package provider

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
)

func TestParse(t *testing.T) {
	for _, c := range []struct {
		kind               api.ProviderKind
		url, address, want string
	}{
		{api.ProviderPostgreSQL, "postgres://u:p@a,b:6432,[::1]/app?sslmode=require", "a:5432,b:6432,[::1]:5432/app",
			"database:app host:a hosts:a:5432,b:6432,[::1]:5432 password:K:S port:5432 user:n"},
		{api.ProviderRabbitMQ, "https://u:p@mq:15671/%2F", "mq:15671/%2F", "host:mq password:K:S port:5671 url:amqps://n:K%3AS@mq:5671/%2F user:n vhost:/"},
		{api.ProviderRabbitMQ, "http://u:p@[::1]:15672/jobs", "[::1]:15672/jobs", "host:::1 password:K:S port:5672 url:amqp://n:K%3AS@[::1]:5672/jobs user:n vhost:jobs"},
		{api.ProviderRabbitMQ, "https://u:p@mq/jobs?nodes=amqp://lb:1", "mq/jobs", "host:lb password:K:S port:1 url:amqp://n:K%3AS@lb:1/jobs user:n vhost:jobs"},
		{api.ProviderS3, "https://u:p%2Fq@s3:8333/media?region=eu-1&iam=https://iam", "s3:8333/media", "access_key:K bucket:media endpoint:https://s3:8333 region:eu-1 secret_key:S"},
	} {
		l, err := Parse(c.kind, c.url)
		if err != nil {
			t.Fatalf("%s: %v", c.url, err)
		}
		if got := fmt.Sprint(l.Values(Role{Name: "n", Secret: "K:S"})); l.Address() != c.address || got != "map["+c.want+"]" {
			t.Errorf("%s: address %s, values %s", c.url, l.Address(), got)
		}
	}
	for _, kind := range []api.ProviderKind{api.ProviderRabbitMQ, api.ProviderS3} {
		for _, url := range []string{"https://u:1/Tulip@host", "https://u:x@Tulip/abc@host/abc", "https://u:1?Tulip@host/abc", "https://u:1#Tulip@host/abc", "https://Tulip@host/abc",
			"https://u:Tulip@host", "https://u:Tulip@host/abc/d", "https://u:p@host/abc?Tulip=1", "amqp://u:Tulip@host/abc"} {
			if _, err := Parse(kind, url); err == nil || strings.Contains(err.Error(), "Tulip") {
				t.Errorf("%s %s: got %v, want an error without the password", kind, url, err)
			}
		}
	}
}

func openAt(t *testing.T, kind api.ProviderKind, origin string, allow bool) Provider {
	sender := egress.NewSender(nil, "--provider-allow")
	if allow {
		sender = egress.NewSender(egress.Loopback, "--provider-allow")
	}
	t.Cleanup(sender.Close)
	p, err := New(kind, strings.Replace(origin, "//", "//admin:Tulip@", 1)+"/jobs", sender)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// A server that is not the provider never makes a revocation succeed, and is not quoted.
func TestWrongServer(t *testing.T) {
	respond := func(status int, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Location", "http://127.0.0.1:1/Tulip")
			w.WriteHeader(status)
			fmt.Fprint(w, body)
		}
	}
	for want, s := range map[string]*httptest.Server{
		"404":                        httptest.NewServer(respond(404, "Tulip")),
		"400":                        httptest.NewServer(respond(400, "<Error><Code>Tulip</Code></Error>")),
		"API":                        httptest.NewServer(respond(200, "<html>Tulip</html>")),
		"redirects are not followed": httptest.NewServer(respond(307, "")),
		"more than 4 MiB":            httptest.NewServer(respond(200, strings.Repeat("Tulip", 1<<20))),
		"TLS certificate":            httptest.NewTLSServer(respond(200, "")),
		"--provider-allow":           httptest.NewServer(respond(200, "")),
	} {
		defer s.Close()
		for _, kind := range []api.ProviderKind{api.ProviderRabbitMQ, api.ProviderS3} {
			if err := openAt(t, kind, s.URL, want != "--provider-allow").Revoke(t.Context(), Role{Name: "n"}); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "Tulip") {
				t.Errorf("%s: got %v, want %q", kind, err, want)
			}
		}
	}
}

// strictIAM has one user, which it does not delete while that has keys or groups, as AWS
// documents. The real store of the other tests does.
type strictIAM struct {
	mu           sync.Mutex
	exists       bool
	keys, groups map[string]bool
	issued       int
	denied       string
	cachedKey    string // which the S3 endpoint still knows
}

func (s *strictIAM) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	action, result := r.FormValue("Action"), ""
	fail := func(status int, code string) {
		w.WriteHeader(status)
		fmt.Fprintf(w, "<ErrorResponse><Error><Code>%s</Code></Error></ErrorResponse>", code)
	}
	list := func(outer, inner string, all map[string]bool) {
		for name := range all {
			result += fmt.Sprintf("<%s><member><%s>%s</%[2]s></member></%[1]s>", outer, inner, name)
		}
	}
	switch {
	case action == "": // no key may list the bucket
		code := "InvalidAccessKeyId"
		if strings.Contains(r.Header.Get("Authorization"), "="+s.cachedKey+"/") {
			code = "AccessDenied"
		}
		w.WriteHeader(403)
		fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
		return
	case action == s.denied:
		fail(403, "AccessDenied")
		return
	case action == "CreateUser" && s.exists:
		fail(409, "EntityAlreadyExists")
		return
	case action == "CreateUser", action == "GetGroup":
		s.exists = s.exists || action == "CreateUser"
	case !s.exists:
		fail(404, "NoSuchEntity")
		return
	case action == "DeleteUser" && len(s.keys)+len(s.groups) > 0:
		fail(409, "DeleteConflict")
		return
	case action == "DeleteUser":
		s.exists = false
	case action == "CreateAccessKey":
		s.issued++
		s.keys[fmt.Sprint("K", s.issued)] = true
		result = fmt.Sprintf("<AccessKey><AccessKeyId>K%d</AccessKeyId><SecretAccessKey>S</SecretAccessKey></AccessKey>", s.issued)
	case action == "DeleteAccessKey":
		delete(s.keys, r.FormValue("AccessKeyId"))
	case action == "ListAccessKeys":
		list("AccessKeyMetadata", "AccessKeyId", s.keys)
	case action == "AddUserToGroup":
		s.groups[r.FormValue("GroupName")] = true
	case action == "RemoveUserFromGroup":
		delete(s.groups, r.FormValue("GroupName"))
	case action == "ListGroupsForUser":
		list("Groups", "GroupName", s.groups)
	}
	fmt.Fprintf(w, "<%[1]sResponse><%[1]sResult>%s</%[1]sResult></%[1]sResponse>", action, result)
}

func TestS3WithStrictIAM(t *testing.T) {
	iam := &strictIAM{keys: map[string]bool{}, groups: map[string]bool{}}
	server := httptest.NewServer(iam)
	defer server.Close()
	state := func(deny string) string {
		iam.mu.Lock()
		defer iam.mu.Unlock()
		iam.denied = deny
		return fmt.Sprint(iam.exists, slices.Sorted(maps.Keys(iam.keys)))
	}
	p, ctx, r := openAt(t, api.ProviderS3, server.URL, true), t.Context(), Role{Name: "n", MemberOf: "rw"}
	for _, action := range strings.Fields("GetUser CreateUser DeleteUser GetGroup AddUserToGroup RemoveUserFromGroup ListGroupsForUser CreateAccessKey DeleteAccessKey ListAccessKeys") {
		state(action)
		if err := p.Check(ctx, []string{"rw"}); err == nil || !strings.Contains(err.Error(), "iam:"+action+": the provider's credential lacks") || state("") != "false []" {
			t.Errorf("without %s: %v; the store has %s", action, err, state(""))
		}
	}
	for _, want := range []string{"K1:S", "K2:S"} {
		if secret, err := p.Create(ctx, r, func(context.Context) error { return nil }); err != nil || secret != want {
			t.Fatalf("%q, %v", secret, err)
		}
	}
	if _, err := p.Create(ctx, r, func(context.Context) error { return context.Canceled }); err == nil || state("") != "true [K2]" {
		t.Errorf("after an outdated attempt: %v; the store has %s", err, state(""))
	}
	if err := p.Revoke(ctx, r); err != nil || state("") != "false []" {
		t.Errorf("after the revocation: %v; the store has %s", err, state(""))
	}
}

func TestS3KeyThatIsOnlyDeniedIsNotRevoked(t *testing.T) {
	server := httptest.NewServer(&strictIAM{cachedKey: "K1"})
	defer server.Close()
	p := openAt(t, api.ProviderS3, server.URL, true).(s3)
	for key, want := range map[string]bool{"K1:S": false, "K2:S": true} {
		if got, err := p.refuses(t.Context(), key); got != want || err != nil {
			t.Errorf("%s: got %v, %v; want %v", key, got, err, want)
		}
	}
}
