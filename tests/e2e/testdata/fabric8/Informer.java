import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;

/** Prints the changes to the ConfigMap `watched`, as an informer with the default settings delivers them. */
public class Informer implements ResourceEventHandler<ConfigMap> {
  public void onAdd(ConfigMap added) {
    IO.println("event: " + added.getData().get("value"));
  }

  public void onUpdate(ConfigMap old, ConfigMap updated) {
    onAdd(updated);
  }

  public void onDelete(ConfigMap deleted, boolean wasMissed) {
    IO.println(wasMissed ? "event: missed" : "event: deleted");
  }

  void main() {
    var client = new KubernetesClientBuilder().build();
    client.configMaps().withName("watched").inform(this).stopped().toCompletableFuture().join();
  }
}
