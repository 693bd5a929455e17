package provider

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
)

// rabbitMQ creates RabbitMQ users for nodes. It calls the management HTTP API, logged in as a user with
// the tag "administrator". RabbitMQ has no groups, so a role is an existing user that serves as a
// template: its permissions in the virtual host are copied to each new user. Its tags are not copied, so
// no node can use the management API.
type rabbitMQ struct {
	httpURL
	amqp   *url.URL // where nodes connect
	sender *egress.Sender
}

func parseRabbitMQ(text string) (Location, error) {
	u, err := parseHTTPURL(api.ProviderRabbitMQ, text, "nodes")
	if err != nil {
		return nil, err
	}
	// Unless the parameter "nodes" says otherwise, nodes connect to the host of the management API.
	errNodes := errors.New("must have the parameter nodes in the form amqp[s]://HOST[:PORT]")
	scheme := strings.Replace(u.scheme, "http", "amqp", 1)
	amqp := &url.URL{Scheme: scheme, Host: strings.TrimSuffix(net.JoinHostPort(u.hostname, ""), ":")}
	if u.query.Has("nodes") {
		if amqp, err = url.Parse(u.query.Get("nodes")); err != nil {
			return nil, errNodes
		}
	}
	ports := map[string]string{"amqp": "5672", "amqps": "5671"}
	hasOnlyHost := amqp.Hostname() != "" && amqp.User == nil && amqp.Path == ""
	if ports[amqp.Scheme] == "" || !hasOnlyHost {
		return nil, errNodes
	}
	host := net.JoinHostPort(amqp.Hostname(), cmp.Or(amqp.Port(), ports[amqp.Scheme]))
	return rabbitMQ{httpURL: u, amqp: &url.URL{Scheme: amqp.Scheme, Host: host}}, nil
}

func (q rabbitMQ) open(s *egress.Sender) Provider { q.sender = s; return q }

func (q rabbitMQ) vhost() string { return q.path }

// Address implements Location.
func (q rabbitMQ) Address() string { return q.host + "/" + url.PathEscape(q.vhost()) }

// Values implements Location.
func (q rabbitMQ) Values(r Role) map[string]string {
	u := *q.amqp
	u.User = url.UserPassword(r.Name, r.Secret)
	return map[string]string{
		"user":     r.Name,
		"password": r.Secret,
		"host":     u.Hostname(),
		"port":     u.Port(),
		"vhost":    q.vhost(),
		"url":      u.String() + "/" + url.PathEscape(q.vhost()),
	}
}

var errNoObject = errors.New("RabbitMQ has no such object")

// call makes a request to a path below /api of the management API. It sends the value "in" as the
// JSON body, and decodes the response into the value "out". Either may be nil.
func (q rabbitMQ) call(ctx context.Context, method string, in, out any, path ...string) error {
	var body []byte
	if in != nil {
		body, _ = json.Marshal(in) // cannot fail, because request bodies have only strings and bytes
	}
	target := q.origin() + "/api"
	for _, segment := range path {
		target += "/" + url.PathEscape(segment)
	}
	req, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return errURLForm(api.ProviderRabbitMQ)
	}
	req.SetBasicAuth(q.user, q.password)
	req.Header.Set("Content-Type", "application/json")
	status, text, err := q.sender.Do(req)
	switch {
	case err != nil:
		return err
	case status == http.StatusNotFound && bytes.Contains(text, []byte("Object Not Found")):
		// The body is checked so that a 404 from a proxy is not taken as proof that a user is gone.
		return errNoObject
	case status == http.StatusUnauthorized:
		return fmt.Errorf("%s refused the provider's credential: its password is wrong, or its user lacks the tag administrator", q.host)
	case status/100 != 2:
		return fmt.Errorf("%s /api/%s: %w", method, path[0], unexpectedStatus(q.host, status))
	case out != nil && json.Unmarshal(text, out) != nil:
		return fmt.Errorf("%s did not answer like RabbitMQ's management API; check the port", q.host)
	}
	return nil
}

// Check implements Provider.
func (q rabbitMQ) Check(ctx context.Context, roles []string) error {
	var self struct{ Tags []string }
	if err := q.call(ctx, http.MethodGet, nil, &self, "whoami"); err != nil {
		return err
	}
	if !slices.Contains(self.Tags, "administrator") {
		return errors.New("its user lacks the tag administrator; add it with rabbitmqctl set_user_tags")
	}
	if err := q.call(ctx, http.MethodGet, nil, new(struct{}), "vhosts", q.vhost()); errors.Is(err, errNoObject) {
		return fmt.Errorf("virtual host %q does not exist; create it with rabbitmqctl add_vhost", q.vhost())
	} else if err != nil {
		return err
	}
	// Check that this version of RabbitMQ can list a user's connections, which Revoke needs.
	if _, err := q.countConnections(ctx, probeName()); err != nil {
		return err
	}
	for _, role := range roles {
		if _, _, err := q.permissionsOf(ctx, role); err != nil {
			return err
		}
	}
	return nil
}

// Exists implements Provider.
func (q rabbitMQ) Exists(ctx context.Context, name string) (bool, error) {
	err := q.call(ctx, http.MethodGet, nil, new(struct{}), "users", name)
	if errors.Is(err, errNoObject) {
		return false, nil
	}
	return err == nil, err
}

type (
	permission struct {
		Configure string `json:"configure"`
		Write     string `json:"write"`
		Read      string `json:"read"`
	}
	topicPermission struct {
		Exchange string `json:"exchange"`
		Write    string `json:"write"`
		Read     string `json:"read"`
	}
)

// permissionsOf returns the permissions of the user named role in the virtual host.
func (q rabbitMQ) permissionsOf(ctx context.Context, role string) (p permission, topics []topicPermission, err error) {
	err = q.call(ctx, http.MethodGet, nil, &p, "permissions", q.vhost(), role)
	if errors.Is(err, errNoObject) {
		return p, nil, fmt.Errorf("role %q is not a user with permissions in virtual host %q; "+
			"create it with rabbitmqctl add_user and set_permissions", role, q.vhost())
	}
	if err != nil {
		return p, nil, err
	}
	err = q.call(ctx, http.MethodGet, nil, &topics, "topic-permissions", q.vhost(), role)
	return p, topics, ignore(errNoObject, err)
}

// Create implements Provider. It sends only the password's salted hash.
func (q rabbitMQ) Create(ctx context.Context, r Role, stillWanted func(context.Context) error) (string, error) {
	p, topics, err := q.permissionsOf(ctx, r.MemberOf)
	if err != nil {
		return "", err
	}
	salt := make([]byte, 4)
	rand.Read(salt)
	sum := sha256.Sum256(slices.Concat(salt, []byte(r.Secret)))
	user := map[string]any{"password_hash": slices.Concat(salt, sum[:]), "hashing_algorithm": "rabbit_password_hashing_sha256", "tags": ""}
	if err := q.call(ctx, http.MethodPut, user, nil, "users", r.Name); err != nil {
		return "", err
	}
	// Set the topic permissions before giving access, because a user without any may use every topic.
	for _, topic := range topics {
		if err := q.call(ctx, http.MethodPut, topic, nil, "topic-permissions", q.vhost(), r.Name); err != nil {
			return "", err
		}
	}
	if err := stillWanted(ctx); err != nil {
		return "", err
	}
	return r.Secret, q.call(ctx, http.MethodPut, p, nil, "permissions", q.vhost(), r.Name)
}

// Revoke implements Provider. It deletes the user and closes its connections.
func (q rabbitMQ) Revoke(ctx context.Context, r Role) error {
	for _, path := range [][]string{{"users", r.Name}, {"connections", "username", r.Name}} {
		if err := q.call(ctx, http.MethodDelete, nil, nil, path...); err != nil && !errors.Is(err, errNoObject) {
			return err
		}
	}
	exists, err := q.Exists(ctx, r.Name)
	if err != nil {
		return err
	}
	if exists {
		return fmt.Errorf("user %s still exists after its deletion", r.Name)
	}
	timeout := fmt.Errorf("user %s is deleted, but one of its connections is still open", r.Name)
	if err := poll(ctx, timeout, func() (bool, error) {
		n, err := q.countConnections(ctx, r.Name)
		return n == 0, err
	}); err != nil {
		return err
	}
	return q.checkMembers(ctx)
}

func (q rabbitMQ) countConnections(ctx context.Context, user string) (int, error) {
	var all []struct{}
	err := q.call(ctx, http.MethodGet, nil, &all, "connections", "username", user)
	if errors.Is(err, errNoObject) {
		err = errors.New("this version of RabbitMQ cannot list a user's connections; upgrade it to 3.10.8 or later")
	}
	return len(all), err
}

// checkMembers returns an error if a member of the RabbitMQ cluster is absent. That member may merely
// be cut off from the others, and would then still have a deleted user and its connections.
func (q rabbitMQ) checkMembers(ctx context.Context) error {
	var members []struct{ Running bool }
	if err := q.call(ctx, http.MethodGet, nil, &members, "nodes"); err != nil {
		return err
	}
	if slices.ContainsFunc(members, func(m struct{ Running bool }) bool { return !m.Running }) {
		return errors.New("the user is deleted, but a member of the RabbitMQ cluster is absent and may still accept it; " +
			"start that member, or run rabbitmqctl forget_cluster_node")
	}
	return nil
}
