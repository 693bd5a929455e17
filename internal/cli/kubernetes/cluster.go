package kubernetes

import (
	"context"
	"encoding/json"
	"time"

	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
)

const (
	requestTimeout = 30 * time.Second
	watchTimeout   = 5 * time.Minute
	pageSize       = 500
)

// cordonAnnotation marks the Kubernetes nodes that muster has cordoned. muster never uncordons a node
// without it.
const cordonAnnotation = "muster.internal/cordoned"

// A Cluster is a client for the few Kubernetes calls that draining needs.
type Cluster struct {
	core *rest.RESTClient
}

// newCluster builds a client for the core API group only. The generated clientset
// would link every API group into the CLI.
func newCluster(config *rest.Config) (*Cluster, error) {
	scheme := runtime.NewScheme()
	if err := corev1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	config.APIPath, config.GroupVersion = "/api", &corev1.SchemeGroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	config.UserAgent = "muster"
	config.QPS = -1 // disable client-side rate limiting; maxConcurrentDrains already limits the load
	core, err := rest.RESTClientFor(config)
	return &Cluster{core: core}, err
}

func (c *Cluster) get(resource string, options metav1.ListOptions) *rest.Request {
	return c.core.Get().Resource(resource).SpecificallyVersionedParams(&options, metav1.ParameterCodec, metav1.SchemeGroupVersion)
}

// listNodes returns all nodes and the resource version to watch from.
func (c *Cluster) listNodes(ctx context.Context) (nodes []corev1.Node, version string, err error) {
	options := metav1.ListOptions{Limit: pageSize}
	for {
		var page corev1.NodeList
		if err := c.get("nodes", options).Timeout(requestTimeout).Do(ctx).Into(&page); err != nil {
			return nil, "", err
		}
		nodes = append(nodes, page.Items...)
		if page.Continue == "" {
			return nodes, page.ResourceVersion, nil
		}
		options.Continue = page.Continue
	}
}

// watchNodes calls f for each change to a node after the given resource version. It returns nil when
// the watch ends or expires; the caller then lists the nodes again.
func (c *Cluster) watchNodes(ctx context.Context, version string, f func(n corev1.Node, deleted bool)) error {
	ctx, cancel := context.WithTimeout(ctx, watchTimeout)
	defer cancel()
	w, err := c.get("nodes", metav1.ListOptions{Watch: true, ResourceVersion: version}).Watch(ctx)
	if err != nil {
		return err
	}
	defer w.Stop()
	for event := range w.ResultChan() {
		n, ok := event.Object.(*corev1.Node)
		if !ok {
			break // an error event, usually for an expired version
		}
		f(*n, event.Type == watch.Deleted)
	}
	return nil
}

// listPods returns the pods that are bound to a node.
func (c *Cluster) listPods(ctx context.Context, node string) (pods []corev1.Pod, err error) {
	options := metav1.ListOptions{Limit: pageSize, FieldSelector: "spec.nodeName=" + node}
	for {
		var page corev1.PodList
		if err := c.get("pods", options).Timeout(requestTimeout).Do(ctx).Into(&page); err != nil {
			return nil, err
		}
		pods = append(pods, page.Items...)
		if page.Continue == "" {
			return pods, nil
		}
		options.Continue = page.Continue
	}
}

// cordon marks a Kubernetes node unschedulable, or uncordons it if claimID is empty. claimID goes into
// the node's cordonAnnotation. It identifies the workload claim: the record by which another
// scheduler tells muster that it still needs a node. cordon fails with a conflict if the node has
// changed since n was read.
func (c *Cluster) cordon(ctx context.Context, n corev1.Node, claimID string) error {
	var annotation any // null deletes the annotation
	if claimID != "" {
		annotation = claimID
	}
	patch, err := json.Marshal(map[string]any{
		"metadata": map[string]any{"resourceVersion": n.ResourceVersion, "annotations": map[string]any{cordonAnnotation: annotation}},
		"spec":     map[string]any{"unschedulable": claimID != ""},
	})
	if err != nil {
		return err
	}
	return c.core.Patch(types.MergePatchType).Resource("nodes").Name(n.Name).Body(patch).Timeout(requestTimeout).Do(ctx).Error()
}

// evict requests the graceful eviction of a pod. The API server answers 429 while a PodDisruptionBudget
// forbids the eviction. evict does not retry; the caller does so in its next pass over the pods.
func (c *Cluster) evict(ctx context.Context, p corev1.Pod) error {
	eviction, err := json.Marshal(policyv1.Eviction{
		TypeMeta:      metav1.TypeMeta{APIVersion: "policy/v1", Kind: "Eviction"},
		ObjectMeta:    metav1.ObjectMeta{Name: p.Name, Namespace: p.Namespace},
		DeleteOptions: metav1.NewPreconditionDeleteOptions(string(p.UID)),
	})
	if err != nil {
		return err
	}
	return c.core.Post().Namespace(p.Namespace).Resource("pods").Name(p.Name).SubResource("eviction").
		SetHeader("Content-Type", "application/json").Body(eviction).MaxRetries(0).Timeout(requestTimeout).Do(ctx).Error()
}
