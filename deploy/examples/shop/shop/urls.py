from django.http import HttpRequest, HttpResponse
from django.urls import path

from shop.models import Order
from shop.tasks import pack_later


def orders(request: HttpRequest) -> HttpResponse:
    if request.method == "POST":
        order = Order.objects.create(item=request.POST["item"])
        pack_later(order.pk)
        return HttpResponse(f"order {order.pk} is taken\n", content_type="text/plain")
    lines = [f"{order.item}: {order.state}\n" for order in Order.objects.order_by("pk")]
    return HttpResponse("".join(lines), content_type="text/plain")


urlpatterns = [path("", orders)]
