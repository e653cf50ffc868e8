from shop import app
from shop.models import Order


def pack(number: int) -> None:
    Order.objects.filter(pk=number).update(state="packed")


pack_later = app.task(pack).delay
