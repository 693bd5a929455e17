package client

import (
	"context"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
)

// The methods are those of the root package's interfaces and are described there.
var (
	_ api.Fleet           = (*Client)(nil)
	_ api.BooterService   = (*Client)(nil)
	_ api.AgentService    = (*Client)(nil)
	_ api.LinkService     = (*Client)(nil)
	_ api.OperatorService = (*Client)(nil)
)

// fetch makes a call whose answer is a T.
func fetch[T any](ctx context.Context, c *Client, k call) (T, error) {
	var out T
	k.out = &out
	err := c.do(ctx, k)
	if err != nil {
		var zero T
		return zero, err
	}
	return out, nil
}

// items makes a call whose answer is a list.
func items[T any](ctx context.Context, c *Client, k call) ([]T, error) {
	l, err := fetch[struct {
		Items []T `json:"items"`
	}](ctx, c, k)
	return l.Items, err
}

func get(path ...string) call { return call{method: http.MethodGet, path: join(path)} }
func post(in any, path ...string) call {
	return call{method: http.MethodPost, path: join(path), in: in}
}
func remove(path ...string) call { return call{method: http.MethodDelete, path: join(path)} }
func (k call) with(q map[string]string) call {
	k.query = url.Values{}
	for name, v := range q {
		if v != "" && v != "0" {
			k.query.Set(name, v)
		}
	}
	return k
}

// waiting makes k a long poll. The wire counts whole seconds.
func (k call) waiting(d time.Duration) call {
	k.wait = min(max(d, 0), time.Minute)
	if s := int((k.wait + time.Second - 1) / time.Second); s > 0 {
		k.query.Set("wait", strconv.Itoa(s))
	}
	return k
}

// join puts a path together: the first segment is ours, the others are what
// callers gave and are escaped.
func join(segments []string) string {
	b := new(strings.Builder)
	b.WriteString(segments[0])
	for _, s := range segments[1:] {
		if s == "" || s == "." || s == ".." {
			s = "-" // a segment that names nothing, instead of another route
		}
		b.WriteString("/" + url.PathEscape(s))
	}
	return b.String()
}

func number[N int | int64](n N) string { return strconv.FormatInt(int64(n), 10) }

// dashed is how paths spell an event.
func dashed(e api.Event) string { return strings.ReplaceAll(string(e), "_", "-") }

func (c *Client) Registrations(ctx context.Context, f api.RegistrationFilter) ([]api.Registration, error) {
	return items[api.Registration](ctx, c, get("/v1/registrations").with(map[string]string{
		"state": string(f.State), "after": f.After, "limit": number(f.Limit)}))
}

func (c *Client) Registration(ctx context.Context, serverUUID string) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, get("/v1/registrations", serverUUID))
}

func (c *Client) ApproveCode(ctx context.Context, code string) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, post(map[string]string{"code": code}, "/v1/claim-codes/approve"))
}

func (c *Client) ApproveMachine(ctx context.Context, serverUUID, code string) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, post(map[string]string{"code": code}, "/v1/registrations", serverUUID, "approve"))
}

func (c *Client) PlanSetup(ctx context.Context, serverUUID string, r api.SetupRequest) (api.SetupPlan, error) {
	return fetch[api.SetupPlan](ctx, c, post(r, "/v1/registrations", serverUUID, "plan-setup"))
}

func (c *Client) ApproveSetup(ctx context.Context, serverUUID string, a api.SetupApproval) (api.SetupGrant, error) {
	return fetch[api.SetupGrant](ctx, c, post(a, "/v1/registrations", serverUUID, "approve-setup"))
}

func (c *Client) TransitionRegistration(ctx context.Context, serverUUID string, e api.Event) (api.Registration, error) {
	return fetch[api.Registration](ctx, c, post(nil, "/v1/registrations", serverUUID, dashed(e)))
}

func (c *Client) DeleteRegistration(ctx context.Context, serverUUID string) error {
	return c.do(ctx, remove("/v1/registrations", serverUUID))
}

func (c *Client) BootRecords(ctx context.Context, f api.BootFilter) ([]api.BootRecord, error) {
	return items[api.BootRecord](ctx, c, get("/v1/boot-records").with(map[string]string{
		"state": string(f.State), "after": f.After, "limit": number(f.Limit)}))
}

func (c *Client) BootRecord(ctx context.Context, mac string) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, get("/v1/boot-records", mac))
}

func (c *Client) SetBootRecord(ctx context.Context, mac string, b api.BootChange) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, patch(b, "/v1/boot-records", mac))
}

func (c *Client) TransitionBootRecord(ctx context.Context, mac string, e api.Event) (api.BootRecord, error) {
	return fetch[api.BootRecord](ctx, c, post(nil, "/v1/boot-records", mac, dashed(e)))
}

func (c *Client) BootPolicy(ctx context.Context) (api.BootPolicy, error) {
	return fetch[api.BootPolicy](ctx, c, get("/v1/boot-policy"))
}

func (c *Client) SetBootPolicy(ctx context.Context, p api.BootPolicy) (api.BootPolicy, error) {
	return fetch[api.BootPolicy](ctx, c, call{method: http.MethodPut, path: "/v1/boot-policy", in: p})
}

func (c *Client) Nodes(ctx context.Context) ([]api.Node, error) {
	return items[api.Node](ctx, c, get("/v1/nodes"))
}

func (c *Client) IssueTicket(ctx context.Context, serverUUID string, r api.TicketRequest) (api.Ticket, error) {
	return fetch[api.Ticket](ctx, c, post(r, "/v1/registrations", serverUUID, "ticket"))
}

func (c *Client) Images(ctx context.Context) ([]api.Image, error) {
	return items[api.Image](ctx, c, get("/v1/images"))
}

func (c *Client) Image(ctx context.Context, ref string) (api.Image, error) {
	return fetch[api.Image](ctx, c, get("/v1/images", ref))
}

func (c *Client) HasBlob(ctx context.Context, digest string) (bool, error) {
	err := c.do(ctx, call{method: http.MethodHead, path: join([]string{"/v1/blobs", digest})})
	if api.IsCode(err, api.CodeNotFound) {
		return false, nil
	}
	return err == nil, err
}

// PutBlob sends size bytes of r. It is not bounded in time, only by ctx.
func (c *Client) PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error {
	resp, err := c.send(ctx, call{method: http.MethodPut, path: join([]string{"/v1/blobs", digest}), stream: r}, io.LimitReader(r, size), size)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func (c *Client) AddImage(ctx context.Context, i api.Image) (api.Image, error) {
	return fetch[api.Image](ctx, c, post(i, "/v1/images"))
}

func (c *Client) RemoveImage(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/images", name))
}

func (c *Client) Keys(ctx context.Context) ([]api.APIKey, error) {
	return items[api.APIKey](ctx, c, get("/v1/keys"))
}

func (c *Client) CreateKey(ctx context.Context, n api.CreateKeyRequest) (api.CreatedKey, error) {
	return fetch[api.CreatedKey](ctx, c, post(n, "/v1/keys"))
}

func (c *Client) RevokeKey(ctx context.Context, id string) error {
	return c.do(ctx, remove("/v1/keys", id))
}

func (c *Client) Audit(ctx context.Context, f api.AuditFilter) ([]api.AuditEntry, error) {
	return items[api.AuditEntry](ctx, c, get("/v1/audit").with(map[string]string{
		"after": number(f.After), "subject": f.Subject, "limit": number(f.Limit)}).waiting(f.Wait))
}

func (c *Client) VerifyAudit(ctx context.Context) (api.AuditVerdict, error) {
	return fetch[api.AuditVerdict](ctx, c, get("/v1/audit/verify"))
}

func (c *Client) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	return items[api.BooterStatus](ctx, c, get("/v1/booters"))
}

func (c *Client) RemoveBooter(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/booters", name))
}

func (c *Client) Version(ctx context.Context) (api.Version, error) {
	return fetch[api.Version](ctx, c, get("/v1/version"))
}

// Login exchanges a password for a token; WithToken makes the client that uses it.
func (c *Client) Login(ctx context.Context, l api.Login) (api.Token, error) {
	return fetch[api.Token](ctx, c, post(l, "/v1/login"))
}

func (c *Client) Operators(ctx context.Context) ([]api.Operator, error) {
	return items[api.Operator](ctx, c, get("/v1/operators"))
}

func (c *Client) CreateOperator(ctx context.Context, n api.CreateOperatorRequest) (api.Operator, error) {
	return fetch[api.Operator](ctx, c, post(n, "/v1/operators"))
}
